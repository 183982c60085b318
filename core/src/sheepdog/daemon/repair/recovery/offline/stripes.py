"""Selects the shards of an erasure-coded object that may be decoded together.

Shards from before and after a write decode to garbage, which no checksum shows. The last write is therefore resolved as
a primary would do it (``objects.striped_undo``), with the undo records in the directories, and rolled back in memory.
A running cluster may rely on its members being of one moment. Directories may be copies, so their records must also
show that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import permutations
from typing import NamedTuple, cast

from sheepdog.daemon.data.objects.striped_undo import put_back
from sheepdog.daemon.data.objects.undo_decisions import Resolve, UndoState, decision_for, state_in
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.undo_memory import Record
from sheepdog.daemon.identity import SHUT_DOWN
from sheepdog.daemon.repair.recovery.offline.ages import Ages, Source
from sheepdog.daemon.repair.recovery.offline.choice import Choice, Held
from sheepdog.model.node import NodeId
from sheepdog.wire.peer_messages import UndoDecision


class Stripe(NamedTuple):
    """The newest versions of an object's shards, after the rollback."""

    shards: list[Held]
    fits: bool
    """The records show that all of them are of the same write."""
    rivalled: bool
    """A further version may be newer, so not even a parity that matches proves anything."""


class _Directories:
    """Answers ``Resolve`` from the undo records of stopped nodes."""

    epoch = 0

    def __init__(self, sources: dict[NodeId, Source]) -> None:
        self._sources = sources
        self.decided: dict[Source, tuple[int, bool]] = {}

    def ask(self, node: NodeId, oid: int, number: int, done: Callable[[int, UndoState | None], None]) -> None:
        done(0, state_in(self._sources[node].node.undo, oid, number))

    def tell(self, node: NodeId, decision: UndoDecision, done: Callable[[int], None]) -> None:
        source = self._sources[node]
        record = source.node.undo.records.get(decision.oid)
        self.decided[source] = decision_for(record, decision.sequence, decision.stays)
        done(0)


def resolve(ages: Ages, oid: int, choice: Choice, need: int) -> Stripe:
    """Rolls back an incomplete last write. ``need`` is the number of shards that decode the object."""
    members: dict[NodeId, Source] = {}
    for source in ages.sources:
        if source.current and source.id is not None:
            members.setdefault(source.id, source)
    # A node that was away has missed the decision on the write during which it left.
    newest = [one for one in choice.versions if choice.is_newest(one) and one.source.current]
    newest = [one for one in newest if one.last == ages.epoch or ages.has_stayed(one.source, one.last)]
    marked = ages.is_marked(oid)
    twins = [one for one in newest if one.source.id is not None and members[one.source.id] is not one.source]
    newest = [one for one in newest if one not in twins]
    if len({one.key for one in newest if one.source.node.logs_intact}) >= need:
        newest = [one for one in newest if one.source.node.logs_intact]

    directories = _Directories(members)
    Resolve(directories, oid, need, lambda _: None).start(list(members))
    undone = {source for source, (_, stays) in directories.decided.items() if not stays}
    shards = [after for held in newest if (after := _rolled_back(held, oid) if held.source in undone else held)]
    kept = {one.source: None if one.source in undone else one.source.node.undo.records.get(oid) for one in shards}
    fits = all(source.id is not None and (record is None or record.whole) for source, record in kept.items())
    if marked and not all(map(_has_shut_down, kept)):
        fits = fits and all(map(_remembers, kept)) and _same_write(oid, shards, kept)
    return Stripe(shards, fits, bool(marked and twins) or any(not one.source.dated for one in choice.versions))


def _rolled_back(held: Held, oid: int) -> Held | None:
    """The version before its last write; ``None`` if that content is gone."""
    record = held.source.node.undo.records.get(oid)
    if record is None or record.key != held.key:
        return held
    overlay = held.source.node.store.part(held.key)
    put_back(cast(LocalStore, overlay), record, durable=False)
    versions = (one for one in overlay.versions.get(held.key, ()) if not one.superseded)
    return next((held._replace(version=one) for one in versions if one.stale == held.version.stale), None)


def _has_shut_down(source: Source) -> bool:
    """Whether the node has stopped together with the others, and without a write in flight."""
    node = source.node
    return node.host is not None and node.host.ending == SHUT_DOWN and node.config.shutdown


def _remembers(source: Source) -> bool:
    """Whether its undo records cover the time up to its end. A node drops them when it stops cleanly."""
    return source.node.has_crashed and source.node.logs_intact and bool(source.node.undo.marks)


def _same_write(oid: int, shards: Sequence[Held], kept: dict[Source, Record | None]) -> bool:
    """Whether each directory shows that it has the last write of every other one."""
    numbers = {one: record.number if record else one.node.undo.kept.get(oid) for one, record in kept.items()}
    for ours, theirs in permutations(shards, 2):
        number, record = numbers[theirs.source], kept[theirs.source]
        if number is None or number == numbers[ours.source] or (record is not None and record.epoch < ours.last):
            continue
        if not ours.source.node.undo.complete(oid, number):
            return False
    return True
