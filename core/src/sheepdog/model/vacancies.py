"""What an epoch records about the nodes that are absent, sick, or still catching up (docs/internals/recovery.md).

While an epoch has a *kept ring*, data objects stay where that earlier ring has put them, minus the *vacant* nodes. So
no write waits for a transfer. Meanwhile the members copy what the epoch's own ring gives them, and then one more epoch
drops the kept ring. Other objects follow the members at once, and so do erasure codes that cannot spare a shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sheepdog.model.node import Node, NodeId
from sheepdog.model.policy import data_shards, parity_shards

REPLICAS_MIN = 2  # of an object that has as many, so many always serve
KEPT_NODES_MAX = 64  # a kept ring must fit into a node's greeting, beside the members


def follows_kept_ring(policy: int, zones: int) -> bool:
    """Whether a kept ring of so many zones places objects of this policy. D + 1 shards must be left without one."""
    return zones > 0 if not policy else parity_shards(policy) >= 2 and zones >= data_shards(policy) + 2


def obstacle_for(policy: int, storage: Sequence[Node]) -> str:
    """Why a kept ring of these nodes could not keep objects of this policy in place while one zone is away, if so."""
    zones, needed = len({node.zone for node in storage}), data_shards(policy) + 2 if policy else REPLICAS_MIN + 1
    if policy and parity_shards(policy) < 2:
        return "a code with one parity shard can spare none"
    if len(storage) > KEPT_NODES_MAX:
        return f"the cluster has more than {KEPT_NODES_MAX} storage nodes"
    return f"that takes {needed} zones which store data, and there are {zones}" if zones < needed else ""


@dataclass(frozen=True, slots=True)
class Vacancies:
    """
    :param kept: the storage nodes of the last epoch without a kept ring; empty in an ordinary epoch.
    :param vacant: those of them that keep their positions, but do not serve. They are all in one zone.
    :param sick: the nodes that get no positions in the epoch's own ring, even if they are members.
    """

    kept: tuple[Node, ...] = ()
    vacant: frozenset[NodeId] = frozenset()
    sick: frozenset[NodeId] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.kept or self.sick)

    @property
    def serving(self) -> tuple[Node, ...]:
        """The nodes of the kept ring that serve replicas."""
        return tuple(node for node in self.kept if node.id not in self.vacant)

    def is_idle(self, node: NodeId) -> bool:
        """Whether there is a kept ring, and the node serves nothing under it."""
        return bool(self.kept) and all(one.id != node for one in self.serving)

    def following(self, before: Sequence[Node], now: Sequence[Node], sick: frozenset[NodeId]) -> Vacancies:
        """The vacancies of the next epoch, which has the storage nodes ``now`` and these sick ones.

        The kept ring ends when a second zone fails, or when too few zones are left.

        :param before: the storage nodes of this epoch.
        """
        kept, present = self.kept or tuple(before), {node.id for node in now}
        vacant = self.vacant.union(node.id for node in kept if node.id not in present)
        failed = {node.zone for node in kept if node.id in vacant}
        healthy = {node.zone for node in kept} - failed
        is_possible = len(failed) <= 1 and len(healthy) >= REPLICAS_MIN and len(kept) <= KEPT_NODES_MAX
        has_newcomer = bool(present.difference(node.id for node in kept) or vacant & present)
        has_spare = len(kept) > REPLICAS_MIN + 1  # otherwise nothing would move when a node leaves
        if is_possible and (has_newcomer or vacant & sick or (sick and self.kept) or (vacant and has_spare)):
            return Vacancies(kept, vacant, sick)
        return Vacancies(sick=sick)

    def pack(self) -> list[list[bytes]]:
        """For CBOR."""
        return [[one.pack() for one in some] for some in (self.kept, sorted(self.vacant), sorted(self.sick))]

    @classmethod
    def unpack(cls, packed: Any) -> Vacancies:  # Any: what CBOR carries
        """:raises ProtocolError: a node is malformed. Other damage raises ``TypeError`` or ``ValueError``."""
        kept, vacant, sick = packed
        return cls(tuple(map(Node.unpack, kept)), *(frozenset(map(NodeId.unpack, ids)) for ids in (vacant, sick)))


NO_VACANCIES = Vacancies()
