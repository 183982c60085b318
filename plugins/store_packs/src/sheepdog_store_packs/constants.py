"""The units, names and modes of the stored format, and the error numbers that the store tells apart."""

import errno

BLOCK_BYTES = 4096
INSIDE = BLOCK_BYTES - 1  # masks the offset within a block
PACKS = "packs"  # the directory on each disk
DIRECTORY_MODE = 0o770
FILE_MODE = 0o660
BUSY = frozenset({errno.EMFILE, errno.ENFILE, errno.EINTR, errno.EAGAIN, errno.EEXIST, errno.ENOMEM})


def block_count(size: int) -> int:
    """The number of blocks that ``size`` bytes take."""
    return (size + INSIDE) >> 12
