"""Keeps clients out of a name while a command rebuilds its volumes with the protocol's own requests."""

from __future__ import annotations

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.client.claims import new_note
from sheepdog.model.settings import INCOMPLETE, Change


class ClosedName:
    """Blocks a name from ``close`` until ``open``, even if the command is killed."""

    def __init__(self, call: Call, name: bytes) -> None:
        self._call = call
        self._name = name
        self._note = ""

    def close(self, vid: int, why: str) -> None:
        """Makes the cluster refuse clients that open the working volume, with this reason.

        :param vid: of the working volume, 0 if there is none.
        :raises Superseded: the name has another working volume.
        """
        note = new_note(why)
        try:
            orders.conditional(self._call, [orders.Expected(self._name, vid)], [Change(INCOMPLETE, self._name, note)])
        except orders.SheepTooOld:
            return
        self._note = note

    def check(self) -> None:
        """Checks that this command still holds the name. A deletion, rollback or rename by an operator ends that.

        :raises Superseded: it does not, and must leave the volume alone.
        """
        if self._note:
            orders.conditional(self._call, [orders.Expected(self._name, note=self._note)])

    def open(self) -> None:
        """Lets clients open the working volume again."""
        if self._note:
            opened = [Change(INCOMPLETE, self._name, None)]
            orders.change_each(self._call, {orders.Expected(self._name, note=self._note): opened})
            self._note = ""
