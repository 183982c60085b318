"""Decides which version of an object is the newest, among the live and stale shards of several epochs.

A change that was acknowledged in epoch e is on every replica node of that epoch. So the search walks back from the
current epoch, and asks the replica nodes of each. A node of epoch e answers with its live shard, or with a stale one
whose epoch is e or later, and the first answer is the newest version. The search may continue in an older epoch only if
the object was not changed in this one, which a node proves by being present and having no shard. If all replica nodes
of an epoch are absent, they may have newer data than any that can be found, so the result is *doubtful*: older versions
must be neither served nor deleted until one of these nodes returns. If the operator has removed them all, their writes
are given up and the search continues, unless it would mix shards from before and after them. A member that lacks the
shard counts as absent in the epochs in which it has used a disk that is absent now.

The stale replicas of one epoch may differ by an interrupted write, and no resync follows. All nodes must therefore take
the same one, so the search waits for a silent node that comes earlier.

An epoch that no member has logged is doubtful in the same way while a member of the next one is absent: only absent
nodes took part in it then. This holds in a thin cluster, from the last clean epoch on.

A node that may have lost writes, for example with a damaged log, marks its shards stale under the current epoch. Such a
replica is used only if no other replica node has a live one. If the node knows of the damage, its shards are *suspect*,
and the search also waits for the absent nodes that may have the object.

In a clean epoch, each member has handed over all that it held before. So the search skips an older epoch if one of the
object's replica nodes in it was a member of a later clean epoch, even if that node is absent now. A version from that
time has been passed on, or belongs to an object that was removed since.

For an erasure-coded object, the same walk collects shards until it has enough (``need``), because shards from epochs
without a change fit together. A node of an epoch can also show with its record of changes that there was none, so that
the outdated shards of other nodes help to decode it. But a node that died during a change may lack it, while the others
have decided to keep it (``objects.striped_undo``). So the search uses shards of nodes that have been absent since only
if the others are not enough, and then prefers the nodes that stayed longest. If there was such a decision, the node
must show that it has the change. Otherwise its shard would decode to garbage, so the object waits for another node. A
decision does not count if no shard with its change is left. Nodes with outdated shards have made it then, in the
absence of the others.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeAlias

from sheepdog.contracts.store import REPLICA
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer, Found
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring


class AskRing(NamedTuple):
    """The reply is the ring of that epoch, or ``None`` if no member knows it."""

    epoch: int


class AskShard(NamedTuple):
    """Asks for a version that is live, or was valid in ``epoch`` or later. The reply is ``None`` for a silent node."""

    node: NodeId
    shard: int
    epoch: int


class AskBehind(NamedTuple):
    """The reply has the members that may lack a change which was kept in their absence, and that decision's epoch."""

    before: int = LIVE  # only decisions of earlier epochs count


class AskUnchanged(NamedTuple):
    """The reply is true if the node's record shows that the object has not changed there in ``epoch`` or later."""

    node: NodeId
    epoch: int


Steps: TypeAlias = Generator[AskRing | AskShard | AskBehind | AskUnchanged, Any, Found]  # Any: the reply


@dataclass(frozen=True, slots=True)
class Search:
    """What is known before the first question.

    :param positions_in: the object's nodes in a ring, by position.
    :param need: the number of shards that are wanted.
    :param first_epoch: the oldest one whose shards fit the present ones.
    :param clean_epoch_of: as in ``Progress``, like ``clean_epoch``.
    :param removed: the addresses of the nodes that the operator has removed.
    :param lacking: a node that is known to have no live shard, and its ``Progress.lossy``.
    """

    epoch: int
    ring: Ring
    positions_in: Callable[[Ring], Mapping[int, NodeId]]
    is_replica: bool
    need: int = 1
    first_epoch: int = 1
    clean_epoch: int = 0
    clean_epoch_of: Mapping[str, int] = field(default_factory=dict)
    removed: Set[str] = frozenset()
    lacking: tuple[NodeId | None, int] = (None, 0)
    is_thin: bool = False
    takes_suspects: bool = False

    def steps(self) -> Steps:
        """Yields questions, takes their replies, and returns the verdict."""
        found = yield from (first := _Walk(self, None)).steps()
        if first.passed_over and len(found.parts) < self.need and not found.silent:
            found = yield from _Walk(self, behind := (yield AskBehind())).steps()
            while behind and not (found.parts or found.silent or found.awaited or found.corrupt):
                found = yield from _Walk(self, behind := (yield AskBehind(min(behind.values())))).steps()
        if found.suspect and len(found.parts) < self.need and not (found.silent or found.awaited):
            return (yield from replace(self, takes_suspects=True).steps())
        assert not (found.removed and found.parts), "an object would return after its removal"
        return found


class _Walk:
    """One walk from the current epoch backwards."""

    def __init__(self, search: Search, behind: Mapping[NodeId, int] | None) -> None:
        """:param behind: the reply to ``AskBehind``. Without it, nodes that have been away count as absent."""
        self._search, self._behind, self._found = search, behind, Found()
        self._present = {node.id for node in search.ring.with_disks}
        self._away: dict[NodeId, int] = {}  # erasure coding only: the first later epoch without that member
        self._answers: dict[tuple[NodeId, int], Answer] = {}  # the last answers, by node and index
        self._absent: set[NodeId] = set()
        self._disks: dict[NodeId, int] = {}  # the members whose absent disks may have a shard, and up to which epoch
        self._removed_in = 0
        self.passed_over = False

    def steps(self) -> Steps:
        search, found, later = self._search, self._found, self._search.ring
        fellows: Set[NodeId] | None = None  # the members of the last clean epoch
        unproven = 0  # an epoch that only a record has let pass; its absent nodes may have the shards that are lacking
        for epoch in range(search.epoch, search.first_epoch - 1, -1):
            if (ring := (yield AskRing(epoch))) is None:
                if self._only_absent_nodes_know(epoch, later):
                    break
                continue
            positions, later = search.positions_in(ring), ring
            if not search.is_replica and epoch < search.epoch:
                missing = self._present.difference(node.id for node in ring.with_disks) | ring.vacancies.vacant
                self._away |= dict.fromkeys(missing, epoch)
            if epoch < search.clean_epoch and not found.parts:
                if fellows is None:
                    fellows = clean.present if (clean := (yield AskRing(search.clean_epoch))) else set()
                if any(one in fellows or search.clean_epoch_of.get(one.text, 0) > epoch for one in positions.values()):
                    continue  # that node has handed over all that it held then
            is_unchanged = yield from self._ask_nodes(epoch, positions)
            if found.removed:
                return Found(removed=True)
            if len(found.parts) >= search.need:
                found.silent = frozenset()
                return found
            absent = {one for one in positions.values() if one not in self._present or epoch <= self._disks.get(one, 0)}
            self._absent |= absent
            if not is_unchanged and (yield from self._ask_records(epoch, positions)):
                unproven = unproven or epoch * bool(absent)
            elif not is_unchanged and not self._gives_up_writes(epoch, absent):
                break
        if unproven:
            self._doubt(unproven)
        found.doubtful = found.doubtful or found.corrupt
        found.awaited = frozenset(one for one in self._absent if found.doubtful and one.text not in search.removed)
        return found

    def _doubt(self, epoch: int) -> None:
        self._found.doubtful, self._found.since = True, self._found.since or epoch

    def _only_absent_nodes_know(self, epoch: int, later: Ring) -> bool:
        search = self._search
        absent = {node.id for node in later.nodes if node.id.text not in search.removed}
        absent.difference_update(node.id for node in search.ring.nodes)
        if is_open := bool(absent) and search.is_thin and epoch >= search.clean_epoch:
            self._absent |= absent
            self._doubt(epoch)
        return is_open

    def _gives_up_writes(self, epoch: int, absent: Set[NodeId]) -> bool:
        """Whether the walk continues beyond an epoch in which the object may have changed."""
        found = self._found
        if found.silent:
            return False
        self._doubt(epoch)
        are_removed = bool(absent) and all(node.text in self._search.removed for node in absent)
        return are_removed and not (found.parts or found.corrupt)

    def _ask_nodes(self, epoch: int, positions: Mapping[int, NodeId]) -> Generator[AskShard, Answer | None, bool]:
        """Collects the shards of one epoch. Returns whether a node has proved that the object did not change in it."""
        search, found = self._search, self._found
        is_unchanged = len(positions) < search.need  # too few nodes for any change
        skipped, lossy = search.lacking if epoch == search.epoch else (None, 0)
        turns = [pair for pair in positions.items() if pair[1] in self._present]
        turns.sort(key=lambda pair: -self._away.get(pair[1], search.epoch))
        first_turns = len(turns)
        for turn, (position, node) in enumerate(turns):
            index, is_troubled = REPLICA if search.is_replica else position, bool(found.silent or found.corrupt)
            if found.removed or len(found.parts) >= search.need or (turn >= first_turns and is_troubled):
                break  # in the last case, a live replica may have newer data
            if index in found.parts:
                continue
            if node in self._away and self._behind is None:
                self.passed_over = True
            elif node == skipped:
                is_unchanged |= epoch > lossy
            elif (answer := (yield from self._usable_answer(node, index, epoch))) is None:
                continue
            elif answer.content is None:
                is_unchanged |= epoch > answer.lossy
                self._disks[node] = answer.lossy * answer.awaits_disk
            elif search.is_replica and answer.version < LIVE and any(one in found.silent for _, one in turns[:turn]):
                return False
            elif (
                search.is_replica and search.epoch <= answer.version < LIVE and turn < first_turns
                and (is_troubled or any(other != skipped for _, other in turns[turn + 1 :]))
            ):  # fmt: skip
                turns.append((position, node))  # it may have lost writes, so it is asked again after the others
            else:
                found.add(index, node, answer)
        return is_unchanged

    def _ask_records(self, epoch: int, positions: Mapping[int, NodeId]) -> Generator[AskUnchanged, bool, bool]:
        """Whether older shards fit those that were found. Every change reaches all nodes of an erasure code."""
        search, found = self._search, self._found
        if search.is_thin and epoch < search.epoch and found.parts and not found.silent:
            for node in positions.values():
                if node in self._present and (yield AskUnchanged(node, epoch)):
                    return True
        return False

    def _usable_answer(self, node: NodeId, index: int, epoch: int) -> Generator[AskShard, Answer | None, Answer | None]:
        """The node's answer; ``None`` if that neither is a part nor shows the lack of one."""
        found, answer = self._found, self._answers.get((node, index))
        if answer is None or answer.version >= epoch:
            if (answer := (yield AskShard(node, index, epoch))) is None:
                found.silent |= {node}
                return None
            self._answers[node, index], self._removed_in = answer, max(self._removed_in, answer.removed)
        if epoch < (self._behind or {}).get(node, 0) and (answer.content is not None or answer.corrupt):
            self._doubt(epoch)
        elif answer.corrupt:
            found.corrupt, found.since = True, found.since or epoch
        elif self._removed_in >= epoch:
            found.removed = True
        elif answer.suspect and answer.content is not None and not self._search.takes_suspects:
            found.suspect = found.doubtful = True
        else:
            return answer
        return None
