"""The stable ids of volumes and snapshots: 22 hexadecimal digits.

The id of a snapshot is its vid and the time of creation in its inode, so it is unique even where vids are recycled. A
volume keeps its id in the setting ``identity``. It is random if the management API has created the volume, and
otherwise the id of the vid that the volume had when a program first asked for it.
"""

from __future__ import annotations

import random
import re

_ID = re.compile(r"([0-9a-f]{6})[0-9a-f]{16}")


def stable_id(vid: int, create_time: int) -> str:
    """The id of the inode with these fields."""
    return f"{vid:06x}{create_time:016x}"


def random_id(rng: random.Random) -> str:
    """An id for a new volume."""
    return f"{rng.getrandbits(88):022x}"


def vid_in(snapshot_id: str) -> int:
    """The vid of the snapshot with that id; 0 if the text is not an id."""
    match = _ID.fullmatch(snapshot_id)
    return int(match[1], 16) if match else 0


def is_id(text: str) -> bool:
    """Whether the text has the form of an id."""
    return _ID.fullmatch(text) is not None
