"""A compact text form for lists of vids."""

from __future__ import annotations

from collections.abc import Sequence

NUMBERS_MAX = 1 << 20  # the most vids that are unpacked from one text


def pack_numbers(vids: Sequence[int]) -> str:
    """Encodes the vids as ranges, such as ``a0-a7,c1``, because snapshots have consecutive vids."""
    parts: list[list[int]] = []
    for vid in vids:
        if parts and parts[-1][1] == vid - 1:
            parts[-1][1] = vid
        else:
            parts.append([vid, vid])
    return ",".join(f"{first:x}" if first == last else f"{first:x}-{last:x}" for first, last in parts)


def unpack_numbers(text: str) -> tuple[int, ...]:
    """Reverses ``pack_numbers``. An invalid text gives no vids."""
    found: list[int] = []
    try:
        for part in filter(None, text.split(",")):
            first, _, last = part.partition("-")
            found += range(int(first, 16), int(last or first, 16) + 1)[: NUMBERS_MAX - len(found)]
    except ValueError:
        return ()
    return tuple(found)
