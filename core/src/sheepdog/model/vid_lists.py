"""Numbers of volumes in a few words."""

from __future__ import annotations

from collections.abc import Sequence

NUMBERS_MAX = 1 << 20  # that are unpacked from one text


def pack_numbers(vids: Sequence[int]) -> str:
    """``a0-a7,c1``: snapshots have numbers in a row."""
    parts: list[list[int]] = []
    for vid in vids:
        if parts and parts[-1][1] == vid - 1:
            parts[-1][1] = vid
        else:
            parts.append([vid, vid])
    return ",".join(f"{first:x}" if first == last else f"{first:x}-{last:x}" for first, last in parts)


def unpack_numbers(text: str) -> tuple[int, ...]:
    """What ``pack_numbers`` made; nothing of what it did not."""
    found: list[int] = []
    try:
        for part in filter(None, text.split(",")):
            first, _, last = part.partition("-")
            found += range(int(first, 16), int(last or first, 16) + 1)[: NUMBERS_MAX - len(found)]
    except ValueError:
        return ()
    return tuple(found)
