"""Sizes as people read and write them."""

from __future__ import annotations

import re

from sheepdog.errors import InvalidParameters

UNITS = ("MB", "GB", "TB", "PB", "EB", "ZB", "YB")
MiB = 1 << 20
U64 = 1 << 64

SECTOR_BYTES = 512
PLAIN_BYTES_MIN = 1024  # a smaller number without a unit is probably a mistake

_SIZE = re.compile(r"([-+]?)([0-9]+)?(?:([.,])([0-9]*))?\s*(?:([KMGTP])i?B?|B)?", re.IGNORECASE)
_BYTES = re.compile(r"[0-9.,]\s*B?\s*\Z", re.IGNORECASE)
_SHIFTS = {"": 0, "K": 10, "M": 20, "G": 30, "T": 40, "P": 50}

SUFFIX_HINT = (
    "You may use B, K, M, G, T or P suffixes for bytes, kilobytes, megabytes, gigabytes, terabytes and petabytes."
)
COMMA_HINT = "A comma is a decimal separator (1,5T); thousands separators are not allowed."


def parse_size(text: str) -> int | None:
    """Parses a number with an optional fraction and unit into bytes; None if the text is invalid.

    Units are powers of 1024, as in what dog prints: ``20G``, ``20GB``, ``20Gi``, ``20 GiB``. The fraction may follow a
    comma, unless the comma could be a thousands separator (``1,500``). A negative number wraps to a huge one, which
    every limit then refuses.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        return None
    sign, whole, point, fraction, unit = match.groups()
    if not whole and not fraction:
        return None
    if point == "," and (not fraction or (len(fraction) == 3 and int(whole or 0))):
        return None
    shift = _SHIFTS[(unit or "").upper()]
    size = int(whole or 0) << shift
    if fraction:
        size += (int(fraction) << shift) // 10 ** len(fraction)
    return -size % U64 if sign == "-" else size


def whole_sectors(size: int) -> int:
    """Rounds the size up to whole sectors."""
    return -(-size // SECTOR_BYTES) * SECTOR_BYTES


def doubt(text: str, size: int) -> str | None:
    """A message if the volume size ``text`` is probably a mistake, with what to type instead; otherwise None.

    Only numbers without a unit that look like gigabytes are rejected. A size with a unit, including B, is taken
    literally, and scripts create volumes of any number of bytes, even of one.
    """
    typed = text.strip()
    if not typed[-1:].isdigit() or not 1 < size < PLAIN_BYTES_MIN:
        return None
    return (
        f"{typed} means {size} bytes. Type {typed}G for gigabytes, {typed}M for megabytes, "
        f"or {typed}B if you do mean bytes"
    )


def disk_bytes(text: str, size: int) -> int:
    """The size for a volume. One with a unit larger than a byte, such as ``1.1G``, is rounded up to whole sectors."""
    return size if _BYTES.search(text) else whole_sectors(size)


def volume_bytes(text: str) -> int:
    """Parses a volume size as a user types it, such as ``20G``, ``1.5 TiB`` or ``1,5T``.

    :raises InvalidParameters: it is invalid or implausible; the message says what to type instead.
    """
    size = parse_size(text)
    if size is None or size >= U64 or text.strip().startswith("-"):
        raise InvalidParameters(f"Invalid size '{text}'. {COMMA_HINT if ',' in text else SUFFIX_HINT}")
    reason = doubt(text, size)
    if reason is not None:
        raise InvalidParameters(reason)
    return disk_bytes(text, size)


def format_size(size: int, raw: bool = False) -> str:
    """Bytes as ``40 MB`` or ``1.5 GB``; with ``raw`` the plain number."""
    if raw:
        return str(size)
    value = size / MiB
    for unit in UNITS:
        if value < 1024 or unit == UNITS[-1]:
            break
        value /= 1024
    return f"{value:.0f} {unit}" if value >= 10 else f"{value:.1f} {unit}"


def format_bytes(size: int) -> str:
    """As ``format_size``, whose smallest unit is that of the original, but with ``12 KB`` and ``512 B``."""
    return f"{size} B" if size < 1024 else f"{size / 1024:.0f} KB" if size < MiB else format_size(size)
