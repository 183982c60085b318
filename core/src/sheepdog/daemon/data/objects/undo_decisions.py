"""Decides from the undo records whether the last change of an erasure-coded object stays (``striped_undo``)."""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from struct import Struct
from typing import NamedTuple, Protocol

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.storage.undo_memory import (
    COUNT_MASK,
    NODE_PACKED_BYTES,
    Missed,
    Record,
    UndoMemory,
    unpack_nodes,
)
from sheepdog.model.node import NodeId
from sheepdog.wire.peer_messages import UndoDecision
from sheepdog.wire.results import Result

# The record's number, epoch and primary's start, and whether the shard has the whole change. Then, for the queried
# number, whether its primary is known and whether it is complete. Last, the number of nodes.
_STATE = Struct("<QIIBBBB")
_MISSED = Struct("<QI")  # follows the nodes, if there is such a decision
STATE_BYTES_MAX = _STATE.size + 31 * NODE_PACKED_BYTES + _MISSED.size


class UndoState(NamedTuple):
    """A member's report on its undo record of one object."""

    number: int  # of its record, 0 for none
    epoch: int
    start: int
    whole: bool  # the shard has all of that change
    knows: bool  # it knows the queried change's primary, so a missing record is evidence
    complete: bool  # the queried change is known to be complete
    replica_nodes: tuple[NodeId, ...]
    missed: Missed | None = None

    @property
    def age(self) -> tuple[int, int, int]:
        """A sort key that grows with each change of one object."""
        return self.epoch, self.start, self.number & COUNT_MASK

    def has(self, last: UndoState) -> bool:
        """Whether the shard has all of the change that ``last`` describes."""
        return self.number == last.number and self.whole

    def shows(self, asked: int) -> bool:
        """Whether the node has all of the queried change, or had it when its record was dropped."""
        return self.whole if self.number == asked else self.complete

    def pack(self) -> bytes:
        """The response to STRIP_STATE."""
        nodes, missed = map(NodeId.pack, self.replica_nodes), _MISSED.pack(*self.missed) if self.missed else b""
        return b"".join((_STATE.pack(*self[:6], len(self.replica_nodes)), *nodes, missed))

    @classmethod
    def unpack(cls, body: Buffer) -> UndoState:
        """The inverse of ``pack``."""
        number, epoch, start, whole, knows, complete, count = _STATE.unpack_from(body)
        replica_nodes, end = unpack_nodes(body, _STATE.size, count), _STATE.size + count * NODE_PACKED_BYTES
        missed = Missed(*_MISSED.unpack_from(body, end)) if len(body) > end else None
        return cls(number, epoch, start, bool(whole), bool(knows), bool(complete), replica_nodes, missed)


def state_in(memory: UndoMemory, oid: int, asked: int) -> UndoState:
    """The report of a node with this memory on an object, and on the change with the number ``asked``."""
    knows, complete = asked >> 32 in memory.marks, bool(asked) and memory.complete(oid, asked)
    record, missed = memory.records.get(oid), memory.missed.get(oid)
    if record is None:
        return UndoState(0, 0, 0, False, knows, complete, (), missed)
    return UndoState(record.number, record.epoch, record.start, record.whole, knows, complete, record.nodes, missed)


def decision_for(record: Record | None, number: int, stays: bool) -> tuple[int, bool]:
    """The change that a decision concerns on a node with this record, and whether it stays there."""
    if record is not None and record.undoing and record.number == number:
        # Other nodes have rolled it back. It only seems complete because its sender has stopped waiting for us.
        return number, False
    if not stays and record is not None and record.number != number:
        return record.number, True  # the one before, which was complete when the other one began
    return number, stays


class Members(Protocol):
    """The nodes that take part in a decision: running ones (``ShardUndo``), or the directories of stopped ones."""

    @property
    def epoch(self) -> int: ...
    def ask(self, node: NodeId, oid: int, number: int, done: Callable[[int, UndoState | None], None]) -> None: ...
    def tell(self, node: NodeId, decision: UndoDecision, done: Callable[[int], None]) -> None: ...


class Resolve:
    """The decision on one object's last change. It is bound to one epoch, as the next may have another primary."""

    __slots__ = ("_clears", "_done", "_epoch", "_left", "_need", "_oid", "_result", "_states", "_undo")

    def __init__(
        self, undo: Members, oid: int, need: int, done: Callable[[int], None], *, clears: bool = False
    ) -> None:
        """:param clears: tell all nodes, even if none reports a record. A journal may still have one."""
        self._clears = clears
        self._need = need
        self._undo = undo
        self._oid = oid
        self._done = done
        self._epoch = undo.epoch
        self._left = 0
        self._result = 0
        self._states: dict[NodeId, UndoState] = {}

    def start(self, nodes: list[NodeId]) -> None:
        self._ask(nodes, 0, self._collected)

    def _ask(self, nodes: list[NodeId], number: int, then: Callable[[], None]) -> None:
        self._left = len(nodes) + 1
        for node in nodes:
            self._undo.ask(node, self._oid, number, partial(self._answered, node, then))
        self._one(then)

    def _answered(self, node: NodeId, then: Callable[[], None], result: int, state: UndoState | None) -> None:
        if state is None:
            self._result = result or Result.NETWORK_ERROR
        else:
            self._states[node] = state
        self._one(then)

    def _one(self, then: Callable[[], None]) -> None:
        self._left -= 1
        if not self._left:
            if self._result:
                self._done(self._result)
            elif self._undo.epoch != self._epoch:
                self._done(Result.OLD_NODE_VER)
            else:
                then()

    def _collected(self) -> None:
        records = sorted((state for state in self._states.values() if state.number), key=lambda state: state.age)
        if not records:
            if self._clears:
                self._tell(0, True)
            else:
                self._done(0)
            return
        last = records[-1]
        present = [state for node, state in self._states.items() if node in last.replica_nodes]
        if not all(state.has(last) for state in present):
            # The start of a primary is a time, so of two starts in one epoch the later may seem to be the earlier.
            rivals = [one for one in records if one.epoch == last.epoch and one.number >> 32 != last.number >> 32]
            self._ask(list(self._states), last.number, partial(self._judge, last, rivals))
        elif len(present) < self._need:
            self._done(0)
        elif len(present) < len(last.replica_nodes):
            self._ask(list(self._states), last.number, partial(self._judge, last, []))  # is it known to be complete?
        else:
            self._tell(last.number, True)

    def _judge(self, last: UndoState, rivals: list[UndoState]) -> None:
        """:param rivals: the records that may be later than ``last``, if that is complete."""
        states = self._states
        complete = any(state.complete for state in states.values())
        if complete and rivals:
            self._ask(list(states), rivals[-1].number, partial(self._judge, rivals[-1], []))
            return
        lacking = any(
            not state.has(last) and node in last.replica_nodes and state.knows for node, state in states.items()
        )
        earlier = [
            state.missed.epoch for state in states.values() if state.missed and state.missed.number == last.number
        ]
        if earlier:
            # A node that has returned without the change must not take it for one that it has.
            behind = {node for node in last.replica_nodes if node in states and not states[node].shows(last.number)}
            self._tell(last.number, True, min(earlier), behind)
        elif complete:
            self._tell(last.number, True)
        else:
            self._tell(last.number, not lacking, 0 if states.keys() >= set(last.replica_nodes) else self._epoch)

    def _tell(self, number: int, stays: bool, missed_in: int = 0, behind: Container[NodeId] = ()) -> None:
        """:param behind: nodes that only drop their records."""
        nodes = [node for node, state in sorted(self._states.items()) if state.number or stays or missed_in]
        self._left = len(nodes) + 1

        def told(result: int) -> None:
            if result and self._result in (0, Result.NO_SPACE):
                self._result = result
            self._one(lambda: self._done(0))

        for node in nodes:
            only_drop = UndoDecision(self._oid, 0, True)
            self._undo.tell(
                node, only_drop if node in behind else UndoDecision(self._oid, number, stays, missed_in), told
            )
        told(0)
