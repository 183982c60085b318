"""How often possibly divergent objects are resynced."""

from contextlib import nullcontext
from types import SimpleNamespace

import anyio
import pytest
import trio
from trio.testing import MockClock

from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.resync_scheduler import FEW_NOTES, LONG_PERIOD_S, PERIOD_S, ResyncScheduler
from sheepdog.daemon.data.runtime.pulse import BEAT_S
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.results import Result

OID = 5


def test_what_fails_is_tried_less_and_less_often():
    """Each try reads the whole object. After a membership change or a successful resync, it is tried at once."""
    tries, observers = [], []
    results = [Result.NETWORK_ERROR]
    state = SimpleNamespace(ring=SimpleNamespace(nodes=()), status=ClusterStatus.OK, observe=observers.append)
    divergent = DivergentObjects()

    def settle(oid, done):
        tries.append(trio.current_time())
        done(results[0])

    placement = SimpleNamespace(primary="here", here=True)
    placer = SimpleNamespace(placement=lambda oid: placement)

    async def main():
        resync_scheduler = ResyncScheduler(
            state, divergent, SimpleNamespace(resync_here=settle), placer, None, nullcontext()
        )

        async def beat():
            while True:
                await anyio.sleep(BEAT_S)
                resync_scheduler.tick(trio.current_time())

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(beat)
            divergent.oids[OID] = None
            await anyio.sleep(60)
            assert 60 < len(tries) < 90
            assert tries[-1] > 58

            for again in ("members", "settled"):
                if again == "members":
                    state.ring = SimpleNamespace(nodes=())
                    observers[0]()
                else:
                    divergent.resynced(OID)
                    divergent.oids[OID] = None
                before = trio.current_time()
                await anyio.sleep(0.06)
                assert tries[-1] > before, again

            results[0] = 0
            await anyio.sleep(1)
            assert not divergent.oids
            assert not divergent.failures
            tasks.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("objects", "kept"), [(FEW_NOTES, True), (FEW_NOTES + 1, False)])
def test_few_notes_last_longer(objects, kept):
    """Writes to few objects need no new notes for a long period; many notes, which are many resyncs, go early."""
    marks = []
    divergent = DivergentObjects(SimpleNamespace(mark=marks.append, turn=lambda _: None))
    state = SimpleNamespace(status=ClusterStatus.OK, ring=None, observe=lambda _: None)
    resync_scheduler = ResyncScheduler(state, divergent, None, None, None, nullcontext())

    def notes_for_writes_at(now):
        resync_scheduler.tick(now)
        marks.clear()
        for oid in range(objects):
            divergent.end(divergent.begin(oid), True)
        return len(marks)

    notes = [notes_for_writes_at(now) for now in (100, 100 + PERIOD_S, 100 + PERIOD_S + LONG_PERIOD_S)]

    assert notes == [objects, 0 if kept else objects, objects]


def test_mark_of_a_broken_connection_outlasts_an_older_resync():
    """The primary resyncs an object, sends a change of it, and dies. Its answer is read after the connection broke."""
    answers = []
    divergent = DivergentObjects()
    state = SimpleNamespace(status=ClusterStatus.OK, ring=None, epoch=1, observe=lambda _: None)
    placer = SimpleNamespace(placement=lambda oid: SimpleNamespace(primary="there", here=False))
    link = SimpleNamespace(request=lambda message, epoch, answered: answers.append(answered))
    resync_scheduler = ResyncScheduler(
        state, divergent, None, placer, SimpleNamespace(link=lambda node: link), nullcontext()
    )
    divergent.abandon([(1, OID)])
    resync_scheduler.tick(0)

    divergent.abandon([(2, OID)])
    answers.pop()(SimpleNamespace(result=0))
    assert OID in divergent.oids

    resync_scheduler.tick(1)
    answers.pop()(SimpleNamespace(result=0))
    assert not divergent.oids
