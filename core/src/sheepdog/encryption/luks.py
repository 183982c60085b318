"""The LUKS2 header that an encrypted volume begins with.

There are two copies, each with 4 KiB of fields and 12 KiB of JSON. The areas of the key slots follow, and then the
payload. The format is that of the "LUKS2 On-Disk Format Specification" 1.1; every tool for LUKS2 opens such a disk.

``subsystem`` says ``sheepdog``. A LUKS disk without that is a guest's own, and Sheepdog treats it as ordinary data.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple
from uuid import UUID

from sheepdog.encryption import keyslots
from sheepdog.encryption.keyslots import Fields, WrongPassphrase
from sheepdog.encryption.mark import COPY_BYTES, FIELDS, MAGICS, SECTOR_BYTES, SUBSYSTEM, is_marked, payload_bytes
from sheepdog.encryption.mark import HEAD_BYTES as HEAD_BYTES
from sheepdog.encryption.sectors import SectorCipher
from sheepdog.errors import InvalidParameters

KiB = 1024

AREA_BYTES = 252 * KiB  # of one key slot
SLOTS_MAX = 15

_CHECKSUM_AT = FIELDS.size - 64
_JSON_AT = 4 * KiB


@contextmanager
def _understood() -> Iterator[None]:
    """The JSON of a header may hold anything. Whatever goes wrong in using it becomes ``InvalidParameters``."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError) as error:
        raise InvalidParameters(f"the LUKS2 header is invalid ({type(error).__name__}: {error})") from None


class HeaderWrite(NamedTuple):
    """Bytes to write to the volume."""

    offset: int
    data: bytes | memoryview


class Header:
    """The header of an encrypted volume.

    A method that changes it returns the writes to make, in order. If they are interrupted at any point, the stored
    header is the old one or the new one.
    """

    def __init__(self, *, number: int, label: bytes, salt: bytes, uuid: bytes, settings: Fields) -> None:
        """:param number: the sequence number of the last change."""
        self._number = number
        self._label = label
        self._salt = salt
        self.uuid = uuid.rstrip(b"\0").decode("ascii", "replace")
        self._settings = settings
        self._check()

    @classmethod
    def read(cls, head: bytes | bytearray | memoryview) -> Header | None:
        """Parses the first ``HEAD_BYTES`` of a volume. Returns ``None`` if Sheepdog has not encrypted the volume.

        :raises InvalidParameters: the header is damaged, or uses unsupported options.
        """
        head = bytes(head)
        copies = [head[at : at + COPY_BYTES] for at in (0, COPY_BYTES)]
        ours = [copy for copy, magic in zip(copies, MAGICS, strict=True) if is_marked(copy, magic)]
        if not ours:
            return None
        problem = "is damaged in both copies"
        good = []
        for copy in ours:
            size = int.from_bytes(copy[8:16], "big")
            if size != COPY_BYTES:
                problem = f"has {size // KiB} KiB for metadata; only {COPY_BYTES // KiB} KiB is supported"
            elif _checksum(copy) == copy[_CHECKSUM_AT : _CHECKSUM_AT + 32]:
                good.append(copy)
        if not good:
            raise InvalidParameters(f"the LUKS2 header {problem}")
        copy = max(good, key=lambda one: one[16:24])
        _, _, _, number, label, _, salt, uuid, _, _, _ = FIELDS.unpack_from(copy)
        with _understood():
            settings = json.loads(copy[_JSON_AT:].partition(b"\0")[0])
            return cls(number=number, label=label, salt=salt, uuid=uuid, settings=settings)

    @classmethod
    def make(
        cls, passphrase: bytes, payload_offset: int, random: Callable[[int], bytes]
    ) -> tuple[Header, list[HeaderWrite]]:
        """The header of a new volume with a new key.

        :param payload_offset: where the header ends, at least ``HEADER_BYTES_MIN``.
        :param random: returns that many cryptographically secure random bytes.
        """
        key = random(keyslots.KEY_BYTES)
        segment = {
            "type": "crypt", "offset": str(payload_offset), "size": "dynamic", "iv_tweak": "0",
            "encryption": keyslots.CIPHER, "sector_size": SECTOR_BYTES,
        }  # fmt: skip
        settings = {
            "keyslots": {},
            "tokens": {},
            "segments": {"0": segment},
            "digests": {"0": {"keyslots": [], "segments": ["0"], **keyslots.make_digest(key, random)}},
            "config": {
                "json_size": str(COPY_BYTES - _JSON_AT),
                "keyslots_size": str(SLOTS_MAX * AREA_BYTES),
            },
        }
        uuid = str(UUID(bytes=random(16), version=4)).encode()
        header = cls(number=0, label=b"", salt=random(64), uuid=uuid, settings=settings)
        return header, header.add(passphrase, key, random)

    # ---- fields

    def _check(self) -> None:
        """:raises InvalidParameters: the payload is encrypted in an unsupported way."""
        segments, digests = self._settings["segments"], self._settings["digests"]
        segment = segments.get("0", {})
        if len(segments) != 1 or segment.get("type") != "crypt":
            raise InvalidParameters("the LUKS2 disk has several segments, or is being re-encrypted")
        if segment["encryption"] != keyslots.CIPHER or segment.get("integrity"):
            raise InvalidParameters(f"the LUKS2 disk uses {segment['encryption']}; only {keyslots.CIPHER} is supported")
        self.payload_offset = int(segment["offset"])
        """The offset in the volume at which the guest's data begins."""
        self.sector_bytes = int(segment["sector_size"])
        self._first = int(segment["iv_tweak"])
        if self.sector_bytes not in (512, 1024, 2048, 4096) or self.payload_offset % 4096 or self.payload_offset <= 0:
            raise InvalidParameters(f"sectors of {self.sector_bytes} bytes from {self.payload_offset} on")
        if not 0 <= self._first < 1 << 63:
            raise InvalidParameters(f"the first sector has the number {self._first}")
        (self._digest,) = (digest for digest in digests.values() if "0" in digest["segments"])
        self.mark = hashlib.sha256(f"{self._digest['salt']} {self._digest['digest']}".encode()).digest()
        """A fingerprint of the key. Snapshots and clones have the same one as their source."""

    @property
    def revision(self) -> str:
        """A text that changes with each change of the keys."""
        return json.dumps([self.uuid, self._number, self._settings], sort_keys=True)

    def payload_bytes(self, volume_bytes: int) -> int:
        """The size that guests see of a volume of ``volume_bytes``: whole sectors."""
        return payload_bytes(volume_bytes, self.payload_offset)

    @_understood()
    def slots(self) -> dict[int, Fields]:
        """The key slots by their numbers, as JSON has them."""
        found = self._settings["keyslots"]
        return {int(number): found[number] for number in sorted(found, key=int)}

    @_understood()
    def area(self, slot: int) -> tuple[int, int]:
        """(offset, length) of what must be read of the volume to open the slot.

        :raises InvalidParameters: it lies outside of the header.
        """
        fields = self.slots()[slot]
        offset, length = int(fields["area"]["offset"]), keyslots.material_bytes(fields)
        if offset < HEAD_BYTES or length <= 0 or offset + length > self.payload_offset:
            raise InvalidParameters(f"key slot {slot} is at {offset}+{length}, outside of the header")
        return offset, length

    # ---- keys

    @_understood()
    def open(self, slot: int, material: bytes, passphrase: bytes) -> bytes:
        """The volume's key. This takes a tenth of a second and 64 MiB, or what the header says.

        :param material: the bytes of ``area``.
        :raises WrongPassphrase: the slot is not for this passphrase.
        """
        key = keyslots.open_slot(self.slots()[slot], material, passphrase)
        if not self.is_key(key):
            raise WrongPassphrase("no key slot opens with this passphrase")
        return key

    @_understood()
    def is_key(self, key: bytes) -> bool:
        """Whether it is the volume's key."""
        return keyslots.is_key(self._digest, key)

    def cipher(self, key: bytes) -> SectorCipher:
        """The cipher of the payload. Its offsets count from the start of the payload."""
        return SectorCipher(key, self.sector_bytes, first=self._first)

    def add(self, passphrase: bytes, key: bytes, random: Callable[[int], bytes]) -> list[HeaderWrite]:
        """Adds a key slot for the passphrase.

        :raises InvalidParameters: all slots are in use.
        """
        slots = self._settings["keyslots"]
        offset = self._free_area()
        number = next(str(number) for number in range(32) if str(number) not in slots)
        area = {"offset": str(offset), "size": str(AREA_BYTES)}
        slots[number], material = keyslots.make_slot(passphrase, key, area, random)
        self._digest["keyslots"].append(number)
        return [HeaderWrite(offset, material), *self._copies()]

    def remove(self, slot: int, random: Callable[[int], bytes]) -> list[HeaderWrite]:
        """Removes the key slot, and overwrites its area with random bytes."""
        offset, length = self.area(slot)
        del self._settings["keyslots"][str(slot)]
        self._digest["keyslots"].remove(str(slot))
        for token in self._settings.get("tokens", {}).values():
            token["keyslots"] = [one for one in token["keyslots"] if one != str(slot)]
        return [*self._copies(), HeaderWrite(offset, random(length))]

    def _free_area(self) -> int:
        taken = [(int(slot["area"]["offset"]), int(slot["area"]["size"])) for slot in self.slots().values()]
        end = HEAD_BYTES + int(self._settings["config"]["keyslots_size"])
        for offset in range(HEAD_BYTES, min(end, self.payload_offset) - AREA_BYTES + 1, AREA_BYTES):
            if all(offset + AREA_BYTES <= begin or begin + size <= offset for begin, size in taken):
                return offset
        raise InvalidParameters(f"the volume has {len(taken)} keys, and no room for more: remove one first")

    def _copies(self) -> list[HeaderWrite]:
        """The writes of both copies, the second first. One copy is always intact, and readers use the newer one."""
        self._number += 1
        text = json.dumps(self._settings, separators=(",", ":")).encode()
        if len(text) >= COPY_BYTES - _JSON_AT:
            raise InvalidParameters("the LUKS2 header has no room for more")
        changes = []
        for offset, magic in ((COPY_BYTES, MAGICS[1]), (0, MAGICS[0])):
            fields = FIELDS.pack(
                magic, 2, COPY_BYTES, self._number, self._label, b"sha256", self._salt, self.uuid.encode(), SUBSYSTEM,
                offset, b"",
            )  # fmt: skip
            copy = bytearray(fields.ljust(_JSON_AT, b"\0") + text.ljust(COPY_BYTES - _JSON_AT, b"\0"))
            copy[_CHECKSUM_AT : _CHECKSUM_AT + 32] = _checksum(copy)
            changes.append(HeaderWrite(offset, bytes(copy)))
        return changes


def _checksum(copy: bytes | bytearray) -> bytes:
    """The checksum of a copy, computed with its checksum field as zeros."""
    return hashlib.sha256(copy[:_CHECKSUM_AT] + bytes(64) + copy[_CHECKSUM_AT + 64 :]).digest()
