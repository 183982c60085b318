"""Makes the LUKS2 header of a new volume on the caller's side, so that its passphrase never reaches the cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from sheepdog.encryption.keyslots import WrongPassphrase
from sheepdog.encryption.luks import Header
from sheepdog.encryption.mark import header_bytes
from sheepdog.errors import InvalidParameters


def new_header(passphrase: bytes, object_bytes: int, random: Callable[[int], bytes]) -> bytes:
    """Returns the first bytes of a new encrypted volume, up to the end of its first key slot.

    :raises InvalidParameters: the passphrase is empty.
    """
    if not passphrase:
        raise InvalidParameters("the passphrase is empty")
    _, changes = Header.make(passphrase, header_bytes(object_bytes), random)
    start = bytearray(max(offset + len(data) for offset, data in changes))
    for offset, data in changes:
        start[offset : offset + len(data)] = data
    return bytes(start)


def opens(start: bytes, passphrase: bytes) -> bool:
    """Whether the passphrase opens a key slot that lies within these first bytes of a volume."""
    header = Header.read(start)
    if header is None:
        return False
    for slot in header.slots():
        offset, length = header.area(slot)
        if offset + length <= len(start):
            with suppress(WrongPassphrase):
                header.open(slot, start[offset : offset + length], passphrase)
                return True
    return False
