"""A returning node does not take its stale replicas for current while only other nodes know the epochs it missed."""

import pytest
import trio

from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.repair.recovery.run.returning import Returning
from sheepdog.errors import TransportError
from sheepdog.model.ids import data_oid
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from .operations import run
from .outages import Scene
from .test_summaries import FORGOTTEN_S


async def refuse(_):
    raise TransportError("no answer")


@pytest.mark.parametrize("other", ["silent", "absent"])
def test_old_data_is_not_served(monkeypatch, other):
    """Host 1 has written alone. Host 0 joins, and can fetch neither that epoch nor the replicas from it."""
    fetch, blocked = EpochLog.fetch, []

    class WithoutEpochs:
        def __init__(self, peers):
            self.peers = peers

        async def call(self, node, request):
            if blocked and request.opcode == Op.GET_EPOCH:
                raise TransportError("no answer")
            return await self.peers.call(node, request)

    async def fetch_unless_blocked(log, *arguments, **options):
        if not isinstance(log._peers, WithoutEpochs):
            log._peers = WithoutEpochs(log._peers)
        return await fetch(log, *arguments, **options)

    monkeypatch.setattr(EpochLog, "fetch", fetch_unless_blocked)

    async def scenario(simulation):
        scene = await Scene(simulation).build(2, 2)
        scene.sheep(1).recovery._completion._announce = refuse  # the next epoch does not become clean
        await simulation.kill(0)
        await scene.write(b"2")
        blocked.append(True)
        scene.sheep(1).recovery.serve = lambda key, request, answer: answer(Result.NETWORK_ERROR, None, b"")
        scene.sheep(1).recovery.batches.answer = refuse
        await scene.start(0)
        if other == "absent":
            await simulation.kill(1)
            with pytest.raises(AssertionError, match="EIO"):
                await scene.read()
        else:
            await trio.sleep(20)
        assert b"1" not in scene.stored(0)

        blocked.clear()
        if other == "silent":
            await simulation.kill(1)
        await scene.start(1)
        await simulation.settled()
        assert await scene.read() == scene.stored(0) == {b"2"}

    run(scenario)


def test_a_join_that_only_the_other_node_has_logged(monkeypatch):
    """Host 1 has asked what it had missed, and then missed one more write. The cluster resumes in its join's epoch."""
    ask = Returning.retire_outdated

    async def scenario(simulation):
        scene = await Scene(simulation).build(2, 2)
        await trio.sleep(FORGOTTEN_S)
        await scene.write(b"1", 0)
        await trio.sleep(FORGOTTEN_S)
        await simulation.kill(1)
        await trio.sleep(FORGOTTEN_S)
        epoch, asked = scene.sheep(0).state.epoch, []

        async def then_write(*arguments):
            await ask(*arguments)
            if not asked:
                asked.append(True)
                await scene.write(b"2", 0)
                await trio.sleep(FORGOTTEN_S)
                await simulation.client("writer").create(data_oid(scene.vid, 99), b"x")  # the notes forget the others
                monkeypatch.setattr(simulation.cluster, "admit", admit_late)

        def admit_late(session, greeting, admit=simulation.cluster.admit):
            monkeypatch.setattr(simulation.cluster, "admit", admit)
            session.extra_delay_s = 100
            admit(session, greeting)

        monkeypatch.setattr(Returning, "retire_outdated", then_write)
        await simulation.restart(1)
        await simulation.until(lambda: scene.sheep(0).state.epoch > epoch, "the join")
        simulation.isolate(1)
        await simulation.kill(0)
        await trio.sleep(60)
        simulation.heal()
        monkeypatch.setattr(EpochLog, "try_complete", lambda *_: trio.sleep(0))
        await scene.start(0)
        await simulation.settled()

        assert scene.stored(1) == {b"2"}
        assert scene.sheep(1).state.epoch == epoch + 1 == scene.sheep(1).control.membership.log.own_epoch

    run(scenario)
