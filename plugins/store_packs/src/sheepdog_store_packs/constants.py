"""The units, names and modes of the stored format, and the error numbers that the store tells apart."""

import errno
import resource

BLOCK_BYTES = 4096
INSIDE = BLOCK_BYTES - 1  # masks the offset within a block
OFFSET_MASK = (1 << 32) - 1  # masks the offset of an address within its pack
PACKS = "packs"  # the directory on each disk
DIRECTORY_MODE = 0o770
FILE_MODE = 0o660
BUSY = frozenset({errno.EMFILE, errno.ENFILE, errno.EINTR, errno.EAGAIN, errno.EEXIST, errno.ENOMEM})


def block_count(size: int) -> int:
    """The number of blocks that ``size`` bytes take."""
    return (size + INSIDE) >> 12


def open_files_max() -> int:
    """How many packs of one disk stay open for reading, and how many side files."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 16384 if soft < 0 else min(max(soft // 16, 128), 16384)
