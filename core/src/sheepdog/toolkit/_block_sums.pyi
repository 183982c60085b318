"""The extension in C, where it could be compiled (core/native)."""

from sheepdog.contracts.store import Buffer

def sums_of(blocks: Buffer) -> bytes:
    """The low half of XXH3-64 of each whole block of 4 KiB, as 32-bit numbers in the byte order of this machine.

    :raises BufferError: ``blocks`` is not contiguous.
    """
