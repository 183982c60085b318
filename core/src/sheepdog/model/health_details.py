"""The parts of a health report that a node adds only on request."""

from __future__ import annotations

from enum import IntFlag

REPORT_BYTES_MAX = 1 << 20


class Detail(IntFlag):
    """The first two bytes of the variant of HEALTH, in little-endian order."""

    NONE = 0
    LOADS = 1
    VOLUME_LOADS = 0x100
    HOSTNAMES = 0x200

    def pack(self) -> bytes:
        return self.to_bytes(2, "little")

    @classmethod
    def unpack(cls, variant: bytes | None) -> Detail:
        """Ignores the bits of later releases."""
        return cls(int.from_bytes((variant or b"")[:2], "little") & sum(cls))
