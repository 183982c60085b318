"""The exclusive right to fill an incomplete volume.

The volume has a note in the setting ``incomplete``, so clients cannot open it. The note holds a random token. Each step
of the program that fills the volume is conditional on its own note and on the volume's vid (the management command
``if``). A step therefore fails once an operator has renamed, deleted or promoted the volume, or another program has
taken it over. A program that takes over gives the volume a new vid, so that late writes of the former one fail too.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.client.orders import Expected
from sheepdog.client.orders import Superseded as Superseded
from sheepdog.errors import RequestError
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import DETAILS, INCOMPLETE, Change
from sheepdog.wire.results import Result


def new_note(why: str, details: Mapping[str, object] | None = None) -> str:
    """Returns a unique note.

    :param why: the text for people, in words that follow the volume's name.
    """
    return f"{why.replace(DETAILS, ' ')}{DETAILS}{json.dumps({**(details or {}), 'claim': secrets.token_hex(8)})}"


class Claim:
    """The vid and the note of a name, as this program has last read or written them.

    Each step raises ``Superseded`` if they have changed since, and ``SheepTooOld`` before it has changed anything.
    """

    def __init__(self, call: Call, name: bytes, vid: int, note: str) -> None:
        """:param vid: of the working volume, 0 if there is none. ``note`` is empty if there is none."""
        self._call = call
        self.name = name
        self.vid = vid
        self.note = note

    @classmethod
    def read(cls, call: Call, name: bytes) -> Claim:
        """Reads the current vid and note of the name."""
        _, note = orders.settings(call, INCOMPLETE).get(name, (0, ""))
        try:
            vid = orders.vid_and_users(call, name)[0]
        except RequestError as error:
            if error.result != Result.NO_VDI:
                raise
            vid = 0
        return cls(call, name, vid, note)

    @property
    def why(self) -> str:
        """The part of the note that is for people."""
        return self.note.partition(DETAILS)[0]

    @property
    def expected(self) -> Expected:
        return Expected(self.name, self.vid, self.note)

    def create(self, note: str, size_bytes: int, object_bytes: int, redundancy: str, disk_class: str = "") -> None:
        """Creates an empty volume with that note.

        :raises OrderRefused: the cluster cannot create such a volume. The note is then removed.
        """
        policy = CopyPolicy.parse(redundancy)
        try:
            self.step(
                note, then="create", size=size_bytes, copies=policy.copies, policy=policy.policy,
                shift=object_bytes.bit_length() - 1, **{"class": disk_class},
            )  # fmt: skip
        except orders.OrderRefused:
            with suppress(RequestError):
                orders.conditional(self._call, [Expected(self.name, 0, note)], [Change(INCOMPLETE, self.name, None)])
            raise

    def step(self, note: str, **step: Any) -> None:  # Any: the fields of the command
        """Sets the note and executes the step, which must be idempotent."""
        change = [Change(INCOMPLETE, self.name, note)]
        try:
            answer = orders.conditional(self._call, [self.expected], change, **step)
        except Superseded:
            now = Claim.read(self._call, self.name)
            if note == self.note or now.note != note:
                raise
            # Only this program knows the note, so the command was resent after its answer was lost.
            made = step.get("then") == "create" and now.vid
            answer = {"vid": now.vid} if made else orders.conditional(self._call, [now.expected], **step)
        self.vid, self.note = int(answer.get("vid", self.vid)), note

    def release(self, changes: Sequence[Change] = ()) -> None:
        """Marks the volume as complete, so that clients can open it, and applies these settings."""
        try:
            orders.conditional(self._call, [self.expected], [*changes, Change(INCOMPLETE, self.name, None)])
        except Superseded:
            if Claim.read(self._call, self.name).expected != (self.name, self.vid, ""):
                raise
        self.note = ""
