"""The notes by which the cluster records unfinished imports: running ones, and those whose dog was killed.

The note is written before the volume is created. No other client can open the volume until the note is removed, so all
data in a volume with a note came from that import.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from sheepdog.client.admin import Call
from sheepdog.model.settings import DETAILS, INCOMPLETE, Change
from sheepdog_cli.dog.management import change_settings, settings
from sheepdog_cli.dog.output import minute_text

IMAGE_CHARACTERS_MAX = 200  # this many fit into a setting, whichever characters they are


class Note(NamedTuple):
    """The record of an import.

    :param image: the image's name for messages.
    :param identity: changes when the image changes; empty if a change cannot be detected.
    :param began: seconds since 1970.
    """

    image: str
    identity: str
    began: float

    @property
    def since(self) -> str:
        return minute_text(self.began)

    def pack(self) -> str:
        """The text of the setting."""
        image = self.image.replace(DETAILS, " ")[:IMAGE_CHARACTERS_MAX]
        return f"is being made of {image}{DETAILS}{json.dumps([image, self.identity, self.began])}"


class Incomplete(NamedTuple):
    """The cluster's record of a volume that is being filled.

    :param version: of the setting, 0 if there is none.
    :param why: the reason, worded to follow the volume's name in a message.
    :param note: ``None`` unless an import is filling it.
    """

    version: int = 0
    why: str = ""
    note: Note | None = None


def known_of(call: Call, name: bytes) -> Incomplete:
    """The record for the volume of that name, which need not exist yet.

    :raises SheepdogError: the request failed.
    """
    version, text = settings(call, INCOMPLETE).get(name, (0, ""))
    why, _, details = text.partition(DETAILS)
    try:
        image, identity, began = json.loads(details)
        note = Note(str(image), str(identity), float(began))
    except ValueError, TypeError:
        note = None
    return Incomplete(version, why, note)


def put_note(call: Call, name: bytes, note: Note, version: int) -> None:
    """Stores the note in the cluster.

    :param version: of the setting that it replaces.
    :raises Changed: another client has changed the setting meanwhile.
    """
    change_settings(call, [Change(INCOMPLETE, name, note.pack(), version)])


def drop_note(call: Call, note: Note) -> None:
    """Removes the note, which makes the volume usable, even if it was renamed meanwhile."""
    text = note.pack()
    known = settings(call, INCOMPLETE).items()
    change_settings(call, [Change(INCOMPLETE, name, None) for name, (_, its) in known if its == text])
