"""Names the checksum files.

Programs count objects by searching for their ids in all file names of a store directory. So the names here have no
hexadecimal digit at all: the letters g to v stand for 0 to f, as in ``tr 0-9a-f g-v``.

Release 0.1.0 wrote the digits themselves. The directories with such files have other names, so a node that has none of
these directories never looks for such a file.
"""

from __future__ import annotations

import os
import re

from sheepdog.contracts.store import ShardKey

STALE_DIRECTORY = "set-aside"  # the directory for stale versions
FORMER_STALE_DIRECTORY = "stale"
SUFFIX = ".sums"

_LETTERS = str.maketrans("0123456789abcdef", "ghijklmnopqrstuv")
_DIGITS = {letter: digit for digit, letter in _LETTERS.items()}
_NAME = re.compile(r"([0-9a-f]{16})(?:_([0-9]{1,3}))?(?:\.([0-9]{1,10}))?")
_FORMER_DIRECTORIES = frozenset({FORMER_STALE_DIRECTORY, *(f"{low:02x}" for low in range(256))})


def name_of(key: ShardKey, epoch: int | None) -> str:
    """The path in ``sums/`` of the file for the live shard, or for the stale version of ``epoch``."""
    directory, name = _digits(key, epoch)
    return (
        f"{STALE_DIRECTORY if epoch is not None else directory.translate(_LETTERS)}/{name.translate(_LETTERS)}{SUFFIX}"
    )


def version_named(name: str) -> tuple[ShardKey, int | None] | None:
    """The shard and the epoch that a file of either spelling is for; ``None`` for any other name."""
    stem = name.removesuffix(SUFFIX)
    match = _NAME.fullmatch(stem.translate(_DIGITS)) if stem != name else None
    if match is None:
        return None
    return ShardKey(int(match[1], 16), int(match[2] or -1)), None if match[3] is None else int(match[3])


class FormerNames:
    """The files that release 0.1.0 has left in ``root``."""

    def __init__(self, root: str) -> None:
        """Removes the empty directories of that release. Earlier removals from them must be durable.

        :raises OSError: ``root`` cannot be read.
        """
        self._root = root
        self._directories: set[str] = set()
        for name in _FORMER_DIRECTORIES.intersection(os.listdir(root)):
            try:
                os.rmdir(os.path.join(root, name))
            except OSError:
                self._directories.add(name)

    def path(self, key: ShardKey, epoch: int | None) -> str | None:
        """The path that such a file of the shard would have; ``None`` if its directory does not exist."""
        if not self._directories:
            return None
        directory, name = _digits(key, epoch)
        return f"{self._root}/{directory}/{name}{SUFFIX}" if directory in self._directories else None


def _digits(key: ShardKey, epoch: int | None) -> tuple[str, str]:
    """Directory and name, as 0.1.0 spelled them."""
    name = f"{key[0]:016x}" if key[1] < 0 else f"{key[0]:016x}_{key[1]}"
    return (f"{key[0] & 0xFF:02x}", name) if epoch is None else (FORMER_STALE_DIRECTORY, f"{name}.{epoch}")
