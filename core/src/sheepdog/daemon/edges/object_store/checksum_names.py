"""Names the checksum files.

Programs count objects by searching for their ids in all file names of a store directory. So the names here have no
hexadecimal digit at all: the letters g to v stand for 0 to f, as in ``tr 0-9a-f g-v``.
"""

from __future__ import annotations

import re

from sheepdog.contracts.store import ShardKey

STALE_DIRECTORY = "set-aside"  # the directory for stale versions
SUFFIX = ".sums"

_LETTERS = str.maketrans("0123456789abcdef", "ghijklmnopqrstuv")
_DIGITS = {letter: digit for digit, letter in _LETTERS.items()}
_NAME = re.compile(r"([0-9a-f]{16})(?:_([0-9]{1,3}))?(?:\.([0-9]{1,10}))?")


def name_of(key: ShardKey, epoch: int | None) -> str:
    """The path in ``sums/`` of the file for the live shard, or for the stale version of ``epoch``."""
    name = f"{key[0]:016x}" if key[1] < 0 else f"{key[0]:016x}_{key[1]}"
    if epoch is None:
        return f"{key[0] & 0xFF:02x}/{name}".translate(_LETTERS) + SUFFIX
    return f"{STALE_DIRECTORY}/{f'{name}.{epoch}'.translate(_LETTERS)}{SUFFIX}"


def version_named(name: str) -> tuple[ShardKey, int | None] | None:
    """The shard and the epoch that a file is for, also if its name has digits; ``None`` for any other name."""
    stem = name.removesuffix(SUFFIX)
    match = _NAME.fullmatch(stem.translate(_DIGITS)) if stem != name else None
    if match is None:
        return None
    return ShardKey(int(match[1], 16), int(match[2] or -1)), None if match[3] is None else int(match[3])
