"""When a guest's request that has failed is repeated, and when it ends."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.data.requests.retries import PATIENCE_S
from sheepdog.daemon.data.volume_io import guests, hypervolumes
from sheepdog.daemon.data.volume_io.guests import GuestVolumes, Waits
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SessionLost, StoreError, StoreFull, TransportError, VdiNotFound
from sheepdog.model.absentees import Absentee, absentees_text, waiting_findings
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.node import Node, NodeId
from sheepdog.testing.kits.transport import until
from sheepdog.wire.results import Result

pytestmark = pytest.mark.anyio

HOST, DISK = Absentee("10.0.0.2:7000"), Absentee("10.0.0.3:7000", "/mnt/d")


def info_of(name):
    return SimpleNamespace(name=name, object_bytes=4096)


class Scene:
    """One volume whose attempts end with the next of ``errors``, and succeed when none is left."""

    info, read_only, extents, identify_client = info_of("vm"), False, None, None

    def __init__(self, tasks, errors, absent):
        self.errors, self.absent, self.attempts, self.now_s, self.step_s, self.outcomes = errors, absent, 0, 0, 0, []
        self.state = SheepState(Node(NodeId.of("10.0.0.1", 7000)))
        self.state.flags, self.state.status = ClusterFlag.THIN, ClusterStatus.OK
        self.waits = Waits(self.state, self, SimpleNamespace(monotonic=lambda: self.now_s), tasks.start_soon, self.of)
        self.guest = guests.GuestVolume(self, self.waits)

    async def of(self, _):
        return self.absent

    def write(self, _, __, done):
        self.flush(done)

    def flush(self, done):
        self.attempts, self.now_s = self.attempts + 1, self.now_s + self.step_s
        done(self.errors.pop(0) if self.errors else None, None)

    async def open(self, *_, **__):
        self.flush(lambda error, _: self.outcomes.append(error))
        if self.outcomes[-1] is not None:
            raise self.outcomes[-1]
        return self

    def current_size_bytes(self):
        return 0

    def abandon(self, *_):
        pass

    watch = abandon

    def send(self):
        self.guest.write(0, b"", lambda error, _: self.outcomes.append(error))

    async def outcome(self):
        with anyio.fail_after(20):
            while not self.outcomes:
                await anyio.sleep(0.001)
        return self.outcomes.pop()


@asynccontextmanager
async def scene_of(errors, *absent):
    async with anyio.create_task_group() as tasks:
        yield Scene(tasks, list(errors), absent)
        tasks.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def no_timers(monkeypatch):
    """Only events end a wait."""
    monkeypatch.setattr(guests, "PAUSE_S_FIRST", 1000)
    monkeypatch.setattr(guests, "WATCH_S", 0.001)


async def test_lost_data_is_an_error():
    """The first failure may be of an earlier view, so there is one more attempt."""
    async with scene_of([StoreError()] * 5) as scene:
        scene.send()
        assert isinstance(await scene.outcome(), StoreError) and scene.attempts == 2


async def test_objects_are_repaired_before_the_last_attempt():
    """Each replica may have another bad block in the request's range. A repair that is deferred is repeated."""
    (error := StoreError()).objects, asked = (7,), []

    async def repair(oid):
        asked.append(oid)
        if len(asked) == 1:
            raise TransportError()
        scene.errors.clear()

    async with scene_of([error] * 5) as scene:
        scene.waits._repair = repair
        scene.send()
        assert await scene.outcome() is None and asked == [7, 7]


@pytest.mark.parametrize("before", [[], [TransportError()]], ids=["at once", "after a passing error"])
@pytest.mark.parametrize("lost", [None, 8])
async def test_every_object_of_a_request_is_repaired(monkeypatch, before, lost):
    """An error names only the first object that has failed. Each one is repaired once, and then counts as lost."""
    monkeypatch.setattr(guests, "PAUSE_S_FIRST", 0)
    errors, asked = {oid: StoreError() for oid in (7, 8, 9)}, []
    for oid, error in errors.items():
        error.objects = (oid,)

    async def repair(oid):
        asked.append(oid)
        if oid != lost:
            scene.errors[:] = [error for error in scene.errors if error is not errors[oid]]

    async with scene_of([*before, *(error for error in errors.values() for _ in range(5))]) as scene:
        scene.waits._repair = repair
        scene.send()
        assert await scene.outcome() is errors.get(lost)
        assert asked == ([7, 8] if lost else [7, 8, 9])


@pytest.mark.parametrize("error", [StoreFull(), VdiNotFound()])
async def test_other_errors_do_not_wait(error):
    """No host that returns would help."""
    async with scene_of([error], HOST) as scene:
        scene.send()
        assert scene.outcomes == [error]


async def test_a_classic_cluster_does_not_wait():
    """It keeps its released behaviour."""
    async with scene_of([StoreError()], HOST) as scene:
        scene.state.flags = ClusterFlag(0)
        scene.send()
        assert scene.outcomes and scene.attempts == 1


async def test_no_limit_of_five_minutes():
    """The gateway gives up after that time, with EIO."""
    async with scene_of([StoreError()] * 5) as scene:
        scene.step_s = PATIENCE_S + 1
        scene.send()
        assert await scene.outcome() is None


async def test_a_wait_costs_no_attempts():
    """The next one follows a change of the cluster, and only when the client is known to be there."""
    async with scene_of([StoreError()], HOST) as scene:
        scene.guest.watch(lambda: bool(scene.now_s))
        scene.send()
        await anyio.sleep(0.05)
        assert scene.waits.by_volume() == {"vm": [HOST]}
        scene.state.install(epoch=2)
        await anyio.sleep(0.05)
        assert scene.attempts == 1
        scene.now_s = 1
        assert await scene.outcome() is None and not scene.waits.by_volume()


async def test_no_repeat_while_the_client_is_in_doubt(monkeypatch):
    """However often it is asked in vain. The doubt ends with the connection, and the write is never made."""
    monkeypatch.setattr(guests, "LATE_S", 0.001)
    monkeypatch.setattr(guests, "WATCH_S", 1000)
    asked = []
    async with scene_of([StoreError()], HOST) as scene:
        scene.guest.watch(lambda: asked.append(None))
        scene.send()
        await anyio.wait_all_tasks_blocked()
        scene.state.install(epoch=2)
        await until(lambda: len(asked) > 20 or scene.attempts > 1, "many questions")
        scene.guest.abandon()

        assert isinstance(await scene.outcome(), TransportError) and scene.attempts == 1


async def test_many_requests_are_repeated_in_turns():
    """Other tasks run in between, and the only request of another volume does not queue behind them."""
    count = 40 * guests.TURNS
    async with scene_of([StoreError()] * (count + 1), HOST) as scene:
        for _ in range(count):
            scene.send()
        other, seen = guests.GuestVolume(scene, scene.waits), []
        other.info = info_of("other")
        other.write(0, b"", lambda *_: seen.append(len(scene.outcomes)))
        await until(lambda: len(scene.waits.by_volume()) == 2, "the waits")
        scene.state.install(epoch=2)
        steps = []
        with anyio.fail_after(20):
            while len(scene.outcomes) < count:
                before = scene.attempts
                await anyio.lowlevel.checkpoint()
                steps.append(scene.attempts - before)

        assert max(steps) <= 2 * guests.TURNS and seen[0] <= 2 * guests.TURNS
        assert scene.outcomes == [None] * count and not scene.waits.by_volume()


async def test_new_requests_for_an_awaited_object_take_turns():
    """Few of them are in flight at once, and a request for another object starts at once."""
    async with scene_of([StoreError()], HOST) as scene:
        scene.send()
        await until(scene.waits.by_volume, "the wait")
        started = []
        scene.write = lambda offset, _, done: started.append((offset, done))
        for _ in range(3 * guests.TURNS):
            scene.send()
        scene.guest.write(4096, b"", None)
        assert [offset for offset, _ in started] == [4096]

        await until(lambda: len(started) > 3 * guests.TURNS, "the turns, although no attempt ends")
        for _, done in started[1:]:
            done(None, None)
        await until(lambda: scene.outcomes == [None] * 3 * guests.TURNS, "the ends")


async def test_one_request_tries_for_all(monkeypatch):
    """While nothing changes, the attempts do not grow with the requests. All follow when that one has succeeded."""
    monkeypatch.setattr(guests, "PAUSE_S_FIRST", 0.001)
    monkeypatch.setattr(guests, "PAUSE_S_MAX", 0.001)
    async with scene_of([StoreError()] * 100_000, HOST) as scene:
        tried, flush = set(), scene.flush
        scene.write = lambda offset, _, done: (tried.add(offset), flush(done))
        for offset in range(20):
            scene.guest.write(offset, b"", lambda error, _: scene.outcomes.append(error))
        tried.clear()
        await until(lambda: scene.attempts > 60, "the attempts")
        assert len(tried) == 1

        scene.errors.clear()

        await until(lambda: scene.outcomes == [None] * 20, "the ends")


async def test_waits_cost_linear_time(monkeypatch):
    """No request looks at the others: neither when it begins to wait, nor when a client leaves."""
    looks = []

    class Counted(guests._Wait):
        def __getattribute__(self, name):
            looks.append(None)
            return super().__getattribute__(name)

    monkeypatch.setattr(guests, "_Wait", Counted)

    async def looks_for(count):
        looks.clear()
        async with scene_of([StoreError()] * count, HOST) as scene:
            clients = [guests.GuestVolume(scene, scene.waits) for _ in range(count)]
            for number, client in enumerate(clients):
                client.info = info_of(str(number))
                client.write(0, b"", lambda error, _: scene.outcomes.append(error))
            await anyio.wait_all_tasks_blocked()
            for client in clients:
                client.abandon()
            await until(lambda: len(scene.outcomes) == count, "the ends")
        return len(looks)

    assert await looks_for(200) <= 11 * await looks_for(20)


async def test_a_disk_that_is_given_up():
    """No epoch tells of it."""
    async with scene_of([StoreError()] * 5, DISK) as scene:
        scene.send()
        await anyio.sleep(0.05)
        assert not scene.outcomes
        scene.absent = ()
        assert isinstance(await scene.outcome(), StoreError)


async def test_a_wait_ends_with_its_client_and_with_the_node():
    """The write is never made, because the client may have sent newer ones through another node."""
    async with scene_of([StoreError()], HOST) as scene:
        scene.send()
        await anyio.wait_all_tasks_blocked()
        scene.guest.abandon()
        assert await scene.outcome() is not None and scene.attempts == 1
    async with scene_of([StoreError()], HOST) as scene:
        scene.send()
        await anyio.wait_all_tasks_blocked()
        scene.state.install(status=ClusterStatus.KILLED)
        assert (await scene.outcome()).result == Result.SHUTDOWN


async def test_a_flush_reports_lost_writes(monkeypatch):
    """A second attempt would succeed, and hide the loss. A flush that no node has answered is repeated."""
    monkeypatch.setattr(guests, "PAUSE_S_FIRST", 0)
    async with scene_of([TransportError(), lost := StoreError()], HOST) as scene:
        scene.guest.flush(lambda error, _: scene.outcomes.append(error))
        assert await scene.outcome() is lost


async def test_an_open_outlasts_the_session(monkeypatch):
    """A node joins again when it loses or regains its disks."""
    monkeypatch.setattr(guests, "PAUSE_S_FIRST", 0)
    async with scene_of([SessionLost()] * 3) as scene:
        await GuestVolumes(scene, scene.waits, lambda: True).open("vm")
    async with scene_of([SessionLost()] * 3) as scene:
        with pytest.raises(SessionLost):
            await GuestVolumes(scene, scene.waits, lambda: False).open("vm")


async def test_health_names_the_way_out():
    """A host that has stepped aside can be made to serve. Health gives up nothing that guests wait for."""
    aside = Absentee("10.0.0.4:7000", is_aside=True)
    ((text, advice),) = waiting_findings([{"guests_wait": {"b": [list(HOST)]}}, {"guests_wait": {"a": [DISK, aside]}}])

    assert text == "guests of a, b wait for data on 10.0.0.2:7000, the disk /mnt/d of 10.0.0.3:7000, 10.0.0.4:7000"
    assert advice.startswith("bring them back; ") and advice.count("dog ") == 1
    assert "dog cluster sick-hosts --serve 10.0.0.4:7000" in advice


async def test_a_bucket_names_the_absent_hosts():
    """A hypervolume does not wait. The HTTP front end passes the names on."""

    async def explained(error):
        error.absent = absentees_text([HOST])
        return error

    with pytest.raises(StoreError) as raised:
        await hypervolumes._Waits(SimpleNamespace(explained=explained)).completed(lambda done: done(StoreError(), None))

    assert raised.value.absent == "the data may be on 10.0.0.2:7000, which is away"
