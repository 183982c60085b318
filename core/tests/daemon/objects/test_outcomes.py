"""What a primary concludes from the result of a write, and a gateway from the answers to a flush."""

from collections import deque
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.flushes import CONFIRM_S, Flushes
from sheepdog.daemon.data.objects.primary import PlainChange, Primary
from sheepdog.daemon.data.objects.replica import Replica
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.ids import data_oid
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import CacheFlush
from sheepdog.wire.results import Result

NODES = tuple(Node(NodeId.of(f"10.0.0.{zone + 1}", 7000), 128, zone, 1 << 30) for zone in range(3))
VID = 7
OID = data_oid(VID, 0)

# ---- writes


@pytest.fixture
def primary():
    return Primary(MagicMock(), MagicMock(), None, MagicMock(), DivergentObjects(), MagicMock())


@pytest.mark.parametrize(
    ("result", "length", "unchanged"),
    [(Result.NO_SPACE, 4096, True), (Result.NO_SPACE, 8192, False), (Result.NETWORK_ERROR, 8192, True)],
)
def test_a_full_disk_may_tear_a_write_of_several_blocks(primary, result, length, unchanged):
    """The object then needs a resync, although no other node has got the write."""
    fan = MagicMock()

    primary._failed_here(PlainChange(OID, 0, bytes(length), MagicMock(), MagicMock()), fan, result, False)

    fan.unsent.assert_called_once_with(result, unchanged=unchanged)


def test_a_write_to_the_only_replica_succeeds_during_a_recovery(primary):
    """Only a missing replica is fetched."""
    fan = MagicMock()

    primary._stored_alone(OID, fan, 0, None)

    fan.stored.assert_called_once_with(0)


def test_a_replica_notes_an_object_once_in_a_period():
    """The note leads to a resync after a crash, and the connection's log to one when the primary is gone."""
    notes, connection = MagicMock(), SimpleNamespace(applied=deque())
    replica = Replica(MagicMock(), MagicMock(), MagicMock(), DivergentObjects(notes), MagicMock())

    for sequence in (1, 2):
        replica.write(connection, [(0, ShardKey(OID), 0, b"x", sequence, 1)], MagicMock(), borrowed=False, cached=False)

    notes.mark.assert_called_once_with(OID)
    assert list(connection.applied) == [(1, OID), (2, OID)]


# ---- flushes


class Gateway:
    """Has cached a write on the first two nodes, of which the ``verifiers`` are known. It stores nothing itself."""

    def __init__(self):
        self.state = state = SheepState(Node(NodeId.of("10.0.0.9", 7000), 0, 9, 0))
        state.vdis = {VID: SimpleNamespace(name=b"disk", deleted=False)}
        state.cached_volumes.add(b"disk")
        state.install(status=OK, epoch=1, ring=Ring(NODES))
        self.verifiers, self.asked = dict.fromkeys((node.id for node in NODES), 1), 0
        self.primary, self.placer = MagicMock(cache=None), MagicMock()
        self.primary.resync.side_effect = lambda oid, placer, done: done(0)
        self.flushes = Flushes(MagicMock(state=state, now=0.0), self.placer, self, self.primary)
        assert self.flushes.view_for(OID) is None
        self.flushes.tick(0.0)
        self.flushes.cached(OID, self.flushes.view_for(OID), (NODES[0].id, NODES[1].id))

    def link(self, node):
        def request(message, epoch, answered, **_):
            self.asked += 1
            answered(Response(variant=CacheFlush.variant(self.verifiers[node])))

        return SimpleNamespace(request=request)

    def flush(self):
        results = []
        self.flushes.flush(VID, lambda result, _: results.append(result))
        return results


def test_a_confirmed_write_needs_no_further_round():
    """The gateway flushes by itself after a pause, and then leaves the nodes alone."""
    gateway = Gateway()
    gateway.flushes.tick(CONFIRM_S / 2)
    assert gateway.asked == len(NODES)

    for now in (CONFIRM_S, 10 * CONFIRM_S):
        gateway.flushes.tick(now)

    assert gateway.asked == 2 * len(NODES) and not gateway.flushes.concerns(VID)


def test_a_restart_within_the_epoch_puts_cached_writes_in_doubt():
    """The replica that has lost them may win the resync."""
    gateway = Gateway()
    gateway.placer.placement.return_value.replica_nodes = NODES[0].id, NODES[1].id
    gateway.verifiers[NODES[0].id] = 2

    assert gateway.flush() == [Result.EIO]


def test_a_write_that_only_a_former_node_has_is_recovered_before_the_flush_ends():
    """The absent node could otherwise return with the same stale epoch, and without the write."""
    gateway = Gateway()
    gateway.placer.placement.return_value.replica_nodes = (NODES[2].id,)
    gateway.state.install(epoch=2, ring=Ring(NODES[1:]))

    assert gateway.flush() == [0]
    assert gateway.primary.resync.call_args.args[0] == OID
