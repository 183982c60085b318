"""Computes the SHA-1 of object files, and caches it in extended attributes of read-only ones.

The original keeps the digest of a snapshot's object in an attribute, and trusts it forever. Here a second attribute
records the file's modification time and size at the time of hashing, so that a changed file is hashed again.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from struct import Struct

from sheepdog.toolkit.filestore import io

DIGEST_ATTRIBUTE = "user.obj.sha1"  # 20 bytes, known to the original too
DIGEST_OF_ATTRIBUTE = "user.obj.sha1.of"  # modification time and size the digest was taken of

_DIGEST_OF = Struct("<QQ")
_DIGEST_BYTES = 20
# Two changes within one tick of the kernel's clock can have the same modification time. So a digest is cached only if
# more than a tick has passed since the last change.
_UNCHANGED_NS = 100_000_000


def digest_file(path: str, *, cache: bool) -> bytes:
    """SHA-1 of all bytes of the file.

    :param cache: the file is read-only, so use and store a cached digest.
    """
    with io.opened(path, os.O_RDONLY) as fd:
        before = os.fstat(fd)
        of = _DIGEST_OF.pack(before.st_mtime_ns, before.st_size)
        if cache and (remembered := _remembered_digest(fd, of)) is not None:
            return remembered
        sha1 = hashlib.sha1(usedforsecurity=False)
        buffer = memoryview(bytearray(io.CHUNK_BYTES))
        position = 0
        while count := io.read_all(fd, buffer, position):
            sha1.update(buffer[:count])
            position += count
        digest = sha1.digest()
        if cache:
            _remember_digest(fd, digest, of, before.st_mtime_ns)
        return digest


def forget_digest(path: str) -> None:
    """Removes the cached digest. Usually there is none, and one listing costs less than two failed removals."""
    try:
        attributes = os.listxattr(path)
    except OSError:  # the file system has no extended attributes
        return
    for attribute in attributes:
        if attribute in (DIGEST_ATTRIBUTE, DIGEST_OF_ATTRIBUTE):
            with suppress(OSError):
                os.removexattr(path, attribute)


def _remembered_digest(fd: int, of: bytes) -> bytes | None:
    """The cached digest, if it was computed for exactly this modification time and size.

    A digest from the original lacks that record. It is ignored, because it could hide a change of the file.
    """
    with suppress(OSError):  # the attribute is missing or unsupported
        if os.getxattr(fd, DIGEST_OF_ATTRIBUTE) == of:
            digest = os.getxattr(fd, DIGEST_ATTRIBUTE)
            return digest if len(digest) == _DIGEST_BYTES else None
    return None


def _remember_digest(fd: int, digest: bytes, of: bytes, mtime_ns: int) -> None:
    with suppress(OSError):  # a disk without room for attributes costs time, not correctness
        os.setxattr(fd, DIGEST_ATTRIBUTE, digest)
        after = os.fstat(fd)  # its ctime is now, by the file system's own clock
        if of == _DIGEST_OF.pack(after.st_mtime_ns, after.st_size) and after.st_ctime_ns - mtime_ns > _UNCHANGED_NS:
            os.setxattr(fd, DIGEST_OF_ATTRIBUTE, of)
