"""The cipher of a volume's data: AES-XTS, as the Linux kernel uses it for LUKS disks, on a disk that stays thin.

XTS encrypts each block of 16 bytes by its position alone. A request that begins and ends on a block boundary, as those
of guests do, therefore replaces bytes without reading their neighbours, and two writers of one sector need no lock.

A block that is stored as zeros was never written, or was discarded: it reads as zeros. The chance that a written block
looks like that is 1 in 2**128.

The extension in C (``native/xts.c``) handles a whole request in one call. Without it, each sector needs a cipher object
of the library ``cryptography``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from sheepdog.encryption import library

Buffer = bytes | bytearray | memoryview

_in_c: Callable[[bytes, int, int, int, Buffer, bool], bytearray] | None
try:
    from sheepdog.encryption._xts import transform as _in_c
except ImportError:  # there was no compiler, or the system has no OpenSSL 3
    _in_c = None

BLOCK_BYTES = 16
NUMBERED_BYTES = 512  # the kernel numbers sectors of any size in these units

_ZERO_BLOCK = bytes(BLOCK_BYTES)
_ZERO_RUN = re.compile(rb"\0{16,}")


class SectorCipher:
    """Encrypts and decrypts ranges of a disk that begin and end on a block boundary. Thread-safe."""

    def __init__(self, key: bytes, sector_bytes: int, *, first: int = 0) -> None:
        """:param first: the number of the first sector (``iv_tweak`` in LUKS2)."""
        self._key = bytes(key)
        self._aes: Any = library.load("ciphers.algorithms").AES(key)  # Any: the library may be missing
        self._mode: Any = library.load("ciphers.modes").XTS  # Any: as above
        self._cipher: Any = library.load("ciphers").Cipher  # Any: as above
        self._sector_bytes = sector_bytes
        self._first = first

    def encrypt(self, offset: int, data: Buffer) -> memoryview:
        """The bytes to store at ``offset``.

        :param offset: in the disk; like the length a multiple of ``BLOCK_BYTES``.
        """
        return self._transform(offset, data, True)

    def decrypt(self, offset: int, data: Buffer) -> memoryview:
        """The plain text of the bytes that are stored at ``offset``. Arguments as of ``encrypt``."""
        return self._transform(offset, data, False)

    def _transform(self, offset: int, data: Buffer, encrypt: bool) -> memoryview:
        size = self._sector_bytes
        if _in_c is not None:
            return memoryview(_in_c(self._key, size, self._first, offset, data, encrypt))
        view = memoryview(data)
        out = memoryview(bytearray(len(view)))
        at = 0
        while at < len(view):
            sector, begin = divmod(offset + at, size)
            end = min(at + size - begin, len(view))
            piece = bytes(view[at:end])
            has_zeros = not encrypt and _ZERO_BLOCK in piece
            if not has_zeros or piece.strip(b"\0"):
                tweak = (self._first + sector * (size // NUMBERED_BYTES)).to_bytes(16, "little")
                cipher = self._cipher(self._aes, self._mode(tweak))
                context = cipher.encryptor() if encrypt else cipher.decryptor()
                out[at:end] = context.update(bytes(begin) + piece)[begin:]
                if has_zeros:
                    _keep_zero_blocks(piece, out[at:end])
            at = end
        return out


def _keep_zero_blocks(stored: bytes, plain: memoryview) -> None:
    for run in _ZERO_RUN.finditer(stored):
        begin = -(-run.start() // BLOCK_BYTES) * BLOCK_BYTES
        end = run.end() // BLOCK_BYTES * BLOCK_BYTES
        if begin < end:
            plain[begin:end] = bytes(end - begin)
