"""Keeps the tables of the cluster: one order of changes, one position, no merging.

While the cluster runs, every member applies the same changes to its copy, and a node that joins takes the cluster's
copy in place of its own. After an outage, the first node brings its copy, and each greeting states a position. The
cluster does not start while a member has a higher one: that member broadcasts its copy, which replaces the other as a
whole. Until the start, no setting is in force.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields, Greeting
from sheepdog.daemon.control.metadata.log import Log
from sheepdog.daemon.control.metadata.rows import START, Position, Row, Rows, unpack_position, unpack_rows
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.node import NodeId
from sheepdog.model.settings import OF_VOLUMES, batches_by
from sheepdog.toolkit.settings_view import Edit, Setting, View

logger = logging.getLogger(__name__)

COPY = "metadata.copy"  # a part of the sender's stored copy
RETRY_S = 1.0


class OrderedSettings:
    """The copy of one node."""

    def __init__(self, state: SheepState, membership: Membership, view: View, backend: Backend, spawn: Spawn) -> None:
        self._state = state
        self._membership = membership
        self._view = view
        self._spawn = spawn
        self._log = Log(backend)
        self._rows = Rows()  # replicated
        self.own, self._own_ctime, self._intact = self._rows, 0, False  # the last copy that was in force here
        self._arriving: dict[NodeId, list[Row]] = {}  # replicated
        self._sending = False
        self.in_force = False  # replicated
        membership.sequencer.register(COPY, self._apply_copy)
        membership.on_left(self._member_left)
        membership.on_returned(self._admitted)
        state.observe(self._send_if_newest)

    # ---- changes, on every member

    def put(self, edits: Iterable[Edit]) -> None:
        """Applies the edits, which all get the same new version."""
        version = self._next_version()
        for subject, name, text in edits:
            volume = self._rows.put((subject, name), Setting(version, text))
            if volume is not None:
                self._show_volume(volume)
            else:
                # Also if there was none: removing a host's maintenance ends its grace period too.
                self._view.show((subject, name), self._rows.get(subject, name))

    def volume_gone(self, name: bytes, more: Iterable[Edit]) -> None:
        self.put(more)
        self._rows.release(name)
        self._show_volume(name)

    def volume_renamed(self, name: bytes, target: bytes, more: Iterable[Edit]) -> None:
        self._rows.rename(name, target, self._next_version())
        self._show_volume(name)
        self._show_volume(target)
        self.put(more)

    def trashed_text(self, identity: str, subject: str) -> str | None:
        setting = self._rows.of_id(subject, identity)
        return None if setting is None else setting.text

    def _next_version(self) -> int:
        position = self._rows.position
        self._rows.position = position._replace(revision=position.revision + 1)
        return position.revision + 1

    def _show_volume(self, name: bytes) -> None:
        for subject in OF_VOLUMES:
            setting = self._rows.get(subject, name)
            if setting != self._view.of(subject).get(name):
                self._view.show((subject, name), setting)

    # ---- the file

    async def load(self) -> None:
        """Reads this node's copy, if it has one."""
        stored = await self._log.read(self._state.ctime)
        if stored is not None:
            (self.own, self._intact), self._own_ctime = stored, self._state.ctime

    @property
    def saved(self) -> bool:
        return not self.in_force or self._log.has(self.own)

    async def save(self) -> None:
        """Makes the copy that is in force durable.

        :raises SheepdogError: it cannot be written.
        """
        if not self.saved:
            await self._log.write(self._own_ctime, self.own)

    # ---- which copy is in force

    def greeting(self) -> tuple[int, ...]:
        """The position of this node's copy, and whether that has all that was acknowledged up to then."""
        return (*self.own.position, self._intact) if self._own_ctime == self._state.ctime else ()

    def start_empty(self) -> None:
        """The cluster was formatted."""
        self._rows, self._arriving = Rows(), {}
        self.enforce()

    def enforce(self) -> None:
        """Puts the cluster's copy in force, in place of this node's own."""
        self.own, self._own_ctime, self._intact = self._rows, self._state.ctime, True
        self._state.settings_complete = self.in_force = True
        self._view.replace(self._rows.settings())

    def begin(self, epoch: int) -> None:
        """The cluster starts, or begins an epoch."""
        position = self._rows.position
        term = position.term + (1 if self.in_force else START)
        self._rows.position = Position(max(epoch, position.epoch), term, position.revision)
        if not self.in_force:
            self.enforce()

    def _offers(self) -> list[tuple[Position, bool, NodeId]]:
        """What the greetings of the members say."""
        return [
            (unpack_position(one.greeting.metadata), bool(one.greeting.metadata[3]), one.node.id)
            for one in self._membership.members()
            if len(one.greeting.metadata) > 3 and one.greeting.ctime == self._state.ctime
        ]

    def newer(self) -> NodeId | None:
        """The member for whose copy the cluster waits."""
        if self.in_force:
            return None
        best = max(self._offers(), key=lambda offer: (offer[0].rank, *offer[1:]), default=None)
        return best[2] if best and best[0].rank > self._rows.position.rank else None

    def supersedes(self, greeting: Greeting) -> bool | None:
        """See ``MetadataPort``."""
        greetings = (one.greeting for one in self._membership.members() if one.greeting.ctime == greeting.ctime)
        ours = [starts for one in greetings if one.epoch == self._state.epoch and (starts := _starts(one)) is not None]
        theirs = _starts(greeting)
        return None if theirs is None or not ours or theirs == max(ours) else theirs > max(ours)

    def is_current(self) -> bool:
        """Whether some member's copy has everything that was acknowledged up to the last epoch."""
        starts, epoch = self._rows.position.starts, self._state.epoch
        return any(intact and one.starts >= starts and one.epoch >= epoch for one, intact, _ in self._offers())

    def pending(self, subject: str) -> dict[bytes, str]:
        """The texts in the copy with which the waiting cluster would start; none once a copy is in force."""
        return {} if self.in_force else self._rows.texts(subject)

    def _member_left(self, node: NodeId) -> None:
        self._arriving.pop(node, None)

    def _send_if_newest(self) -> None:
        if not self._sending and self.newer() == self._state.me.id:
            self._sending = True
            self._spawn(self._send)

    async def _send(self) -> None:
        while self.newer() == self._state.me.id:
            logger.info("this sheep has the newest metadata, and sends it to the other members")
            parts = [*batches_by(self.own.all(), _row_bytes)] or [[]]
            try:
                for number, rows in enumerate(parts, 1):
                    position = self.own.position if number == len(parts) else None
                    await self._membership.sequencer.submit(COPY, first=number == 1, rows=rows, position=position)
            except SheepdogError as error:
                logger.info("the metadata has not reached the other members yet: %s", error)
                await anyio.sleep(RETRY_S)
        self._sending = False

    async def _apply_copy(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "first"):
            self._arriving[sender] = []
        if sender not in self._arriving:
            raise ProtocolError("the first part of the metadata is missing")
        self._arriving[sender] += unpack_rows(fields.get("rows"))
        if fields.get("position") is not None:
            rows = Rows(unpack_position(fields["position"]), self._arriving.pop(sender))
            if not self.in_force and rows.position.rank > self._rows.position.rank:
                self._rows = rows
                await self._membership.reconsider()

    # ---- for a joiner

    def export(self) -> Fields:
        return {
            "position": self._rows.position,
            "rows": self._rows.all(),
            "in_force": self.in_force,
            "arriving": [[node.pack(), list(rows)] for node, rows in self._arriving.items()],
        }

    def restore(self, value: Fields | None) -> None:
        """:param value: what ``export`` made; ``None`` if this node is the first member."""
        self._rows, self._arriving = Rows(), {}
        if value is not None:
            self._rows = Rows(unpack_position(value.get("position")), unpack_rows(value.get("rows")))
            self._arriving = {NodeId.unpack(node): list(unpack_rows(rows)) for node, rows in value.get("arriving", ())}
        if value is not None and value.get("in_force"):
            self.enforce()
        else:
            self._state.settings_complete = self.in_force = False
            self._view.replace(())

    def _admitted(self, node: NodeId, _: object) -> None:
        """The first member makes its own copy the cluster's, without a broadcast."""
        if node == self._state.me.id and self._own_ctime == self._state.ctime:
            self._rows = self.own


def _starts(greeting: Greeting) -> int | None:
    """The starts that led to the greeting's epoch; ``None`` unless its copy is intact and of that epoch."""
    if len(greeting.metadata) <= 3 or not greeting.metadata[3]:
        return None
    position = unpack_position(greeting.metadata)
    return position.starts if position.epoch == greeting.epoch else None


def _row_bytes(row: tuple[Any, ...]) -> int:  # Any: as in Row
    return len(row[0].encode()) + len(row[1]) + len((row[3] or "").encode()) + 32
