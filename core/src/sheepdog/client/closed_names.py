"""Keeps clients out of a name while a command rebuilds its volumes with the protocol's own requests."""

from __future__ import annotations

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.client.claims import new_note
from sheepdog.model.settings import INCOMPLETE, Change


class ClosedName:
    """From ``close`` until ``open``, also if the command is killed. A sheep of an older release keeps it open."""

    def __init__(self, call: Call, name: bytes) -> None:
        self._call = call
        self._name = name
        self._note = ""

    def close(self, vid: int, why: str) -> None:
        """Clients that want the working volume are told why they cannot have it.

        :param vid: of the working volume, 0 if there is none.
        :raises Superseded: the name has another one.
        """
        note = new_note(why)
        try:
            orders.conditional(self._call, [orders.Expected(self._name, vid)], [Change(INCOMPLETE, self._name, note)])
        except orders.SheepTooOld:
            return
        self._note = note

    def check(self) -> None:
        """The name is still this command's. A deletion, a rollback or a rename by an operator ends that.

        :raises Superseded: it is not, and its volume must be left alone.
        """
        if self._note:
            orders.conditional(self._call, [orders.Expected(self._name, note=self._note)])

    def open(self) -> None:
        """Clients can open the working volume."""
        if self._note:
            opened = [Change(INCOMPLETE, self._name, None)]
            orders.change_each(self._call, {orders.Expected(self._name, note=self._note): opened})
            self._note = ""
