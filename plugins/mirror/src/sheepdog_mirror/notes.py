"""What two clusters record of a mirror: the tags of its snapshots, and the note of each copy.

A tag is ``mirror.CLUSTER.SEQUENCE-ID.TIME``. The id is random and belongs to one state of one volume, so two snapshots
with the same tag have the same content. The sequence number orders the states; the time is for people. A stored tag
without number and id was shared by all volumes of a run, so no increment is based on it.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from sheepdog.client.api import DETAILS
from sheepdog.client.claims import new_note

TAG = "mirror"
_TIME = "%Y%m%dT%H%M%S-%f"
_SEQUENCE = re.compile(rf"{TAG}\.[^.]+\.([0-9]+)-[0-9a-f]+\.[^.]+")
_WHY = "is a copy of a volume in another cluster; it opens for nobody until 'dog vdi mirror promote' ends that"


def new_tag(target: str, before: Iterable[str], now: float) -> str:
    """The tag of a state that follows those with the tags ``before``, for the cluster ``target``."""
    sequence = max(map(sequence_of, before), default=0) + 1
    return f"{TAG}.{target}.{sequence}-{secrets.token_hex(8)}.{datetime.fromtimestamp(now, UTC):{_TIME}}"


def time_of(tag: str) -> float:
    """When the snapshot was taken, in seconds since 1970; 0 if this is not a mirror's tag."""
    kind, _, when = tag.rpartition(".")
    if not kind.startswith(f"{TAG}."):
        return 0.0
    try:
        return datetime.strptime(when, _TIME).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0


def sequence_of(tag: str) -> int:
    """The number of the state; 0 if its tag has none."""
    match = _SEQUENCE.fullmatch(tag)
    return int(match[1]) if match else 0


def newest(tags: Iterable[str]) -> str:
    """The tag of the last of these states; empty if there is none."""
    return max(tags, key=lambda tag: (sequence_of(tag), time_of(tag)), default="")


class Note(NamedTuple):
    """The target cluster's record of a copy.

    :param source: the id of the source cluster.
    :param until: the volume was unchanged from its last complete state until this time; 0 if no run has checked.
    :param arriving: tag of the state that a run began to send last.
    :param ground: tag of the state on top of which that one is written, and ``vid`` the volume that receives it.
    :param promoting: a promotion has begun, so no run may change the copy.
    """

    source: str
    until: float = 0.0
    arriving: str = ""
    ground: str = ""
    vid: int = 0
    promoting: bool = False

    def pack(self) -> str:
        """The text of the setting, which differs with each call."""
        return new_note(_WHY, self._asdict())


def unpack_note(text: str) -> Note | None:
    """Parses the setting of an incomplete volume. Returns ``None`` if the volume is not a mirror."""
    try:
        fields = json.loads(text.partition(DETAILS)[2])
        return Note(
            str(fields["source"]), float(fields["until"]), str(fields["arriving"]), str(fields.get("ground", "")),
            int(fields["vid"]), bool(fields.get("promoting")),
        )  # fmt: skip
    except ValueError, TypeError, KeyError:
        return None
