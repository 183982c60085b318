"""The I/O limit of a volume (``dog vdi limit``), which is stored as a setting (``model.settings``)."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass

from sheepdog.errors import ProtocolError
from sheepdog.model.sizes import format_size, parse_size

BURST_S = 0.1  # the default; with less, a throttled client loses the credit that accrues while the event loop sleeps
BURST_S_MIN = 0.01
BURST_S_MAX = 24 * 3600.0
PER_SECOND_MAX = 1 << 50

_SECONDS = {
    unit: seconds
    for units, seconds in (
        ("ms", 0.001), (" s sec second seconds", 1), ("m min minute minutes", 60), ("h hour hours", 3600),
        ("d day days", 86400), ("w week weeks", 7 * 86400),
    )
    for unit in units.split(" ")
}  # fmt: skip
_DURATION = re.compile(rf"([0-9]+(?:\.[0-9]+)?)\s*({'|'.join(_SECONDS)})", re.IGNORECASE | re.ASCII)


@dataclass(frozen=True, slots=True)
class Rate:
    """Requests and bytes per second; 0 means unlimited. Unused credit accumulates for up to ``burst_s``."""

    iops: int = 0
    bandwidth: int = 0
    burst_s: float = BURST_S

    def __bool__(self) -> bool:
        return bool(self.iops or self.bandwidth)

    def __str__(self) -> str:
        parts = [f"{self.iops} requests/s"] if self.iops else []
        parts += [f"{format_size(self.bandwidth)}/s"] if self.bandwidth else []
        return f"{', '.join(parts)}, burst {self.burst_s:g} s" if parts else "none"

    def pack(self) -> str | None:
        """The text of the setting; ``None`` for no limit."""
        return json.dumps(asdict(self), separators=(",", ":")) if self else None


def unpack_rate(text: str | None) -> Rate:
    """Parses the text of a setting.

    :raises ProtocolError: it is not a limit.
    """
    if text is None:
        return Rate()
    try:
        fields = json.loads(text)
        return Rate(int(fields["iops"]), int(fields["bandwidth"]), float(fields["burst_s"]))
    except (ValueError, TypeError, KeyError):
        raise ProtocolError(f"{text[:100]!r} is not a valid limit") from None


def pack_tenants_rate(rate: Rate, imposed: Rate) -> str | None:
    """The text of a limit that a tenant has set. It remembers the operator's limit, which may be none."""
    return json.dumps(asdict(rate) | {"imposed": asdict(imposed)}, separators=(",", ":")) if rate else None


def imposed_rate(text: str | None) -> Rate:
    """The operator's limit in a setting. That is the whole setting, unless a tenant has written it."""
    rate, fields = unpack_rate(text), json.loads(text or "{}")
    return unpack_rate(json.dumps(fields["imposed"])) if "imposed" in fields else rate


def parse_iops(text: str) -> int | None:
    """Parses ``500`` or ``20k``; 0 or ``none`` means no limit. Returns ``None`` if the text is invalid."""
    word = text.strip().lower()
    if word in ("none", "unlimited", "off"):
        return 0
    scale = 1000 if word.endswith("k") else 1
    number = word.removesuffix("k").strip()
    return int(number) * scale if number.isascii() and number.isdigit() and len(number) < 16 else None


def parse_bandwidth(text: str) -> int | None:
    """Bytes per second: ``50M``, ``50 MB/s``, ``1.5GiB/s``; as ``parse_iops`` otherwise."""
    word = text.strip().lower().removesuffix("/s").removesuffix("ps").strip()
    if word in ("none", "unlimited", "off"):
        return 0
    size = parse_size(word)
    return None if size is None or size > PER_SECOND_MAX else size


def parse_seconds(text: str) -> float | None:
    """Parses ``10``, ``10s``, ``500ms``, ``2m``, ``1h`` or ``7 days``. Returns ``None`` if the text is invalid."""
    match = _DURATION.fullmatch(text.strip())
    return float(match[1]) * _SECONDS[match[2].lower()] if match else None
