"""The cipher of a volume's data: AES-XTS, as the Linux kernel uses it for LUKS disks, on a disk that stays thin.

XTS encrypts each block of 16 bytes by its position alone. A request that begins and ends on a block boundary, as those
of guests do, therefore replaces bytes without reading their neighbours, and two writers of one sector need no lock.

A block that is stored as zeros was never written, or was discarded: it reads as zeros. The chance that a written block
looks like that is 1 in 2**128.

The extension in C (``native/xts.c``) handles a whole request in one call.
"""

from __future__ import annotations

from sheepdog.errors import ConfigError

Buffer = bytes | bytearray | memoryview

BLOCK_BYTES = 16


class SectorCipher:
    """Encrypts and decrypts ranges of a disk that begin and end on a block boundary. Thread-safe."""

    def __init__(self, key: bytes, sector_bytes: int, *, first: int = 0) -> None:
        """
        :param first: the number of the first sector (``iv_tweak`` in LUKS2).
        :raises ConfigError: the system has no OpenSSL 3.
        """
        try:
            from sheepdog.encryption._xts import transform
        except ImportError as error:
            raise ConfigError(f"encrypted volumes need OpenSSL 3 ({error}); try: apt-get install libssl3") from error
        self._transform, self._key = transform, bytes(key)
        self._sector_bytes = sector_bytes
        self._first = first

    def encrypt(self, offset: int, data: Buffer) -> memoryview:
        """The bytes to store at ``offset``.

        :param offset: in the disk; like the length a multiple of ``BLOCK_BYTES``.
        """
        return memoryview(self._transform(self._key, self._sector_bytes, self._first, offset, data, True))

    def decrypt(self, offset: int, data: Buffer) -> memoryview:
        """The plain text of the bytes that are stored at ``offset``. Arguments as of ``encrypt``."""
        return memoryview(self._transform(self._key, self._sector_bytes, self._first, offset, data, False))
