"""The right to change the map of a volume, as members of a cluster pass it on."""

from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.control.catalog.interface import MapLeaseListener
from sheepdog.daemon.control.catalog.map_leases import MapLeases, Party
from sheepdog.errors import ClusterUnavailable, SessionLost, VdiNotFound
from sheepdog.model.node import NodeId

pytestmark = pytest.mark.anyio
OPEN, CLASSIC = Party.OPEN_VOLUMES, Party.CLASSIC_CLIENTS


class Wire:
    """Carries changes to all members in one order, a turn after they were sent."""

    def __init__(self):
        self.members = []
        self.slow = None  # an event that messages wait for
        self.errors = []  # instead of the next messages

    async def submit(self, sender, name, fields):
        if self.errors:
            raise self.errors.pop(0)
        await (anyio.lowlevel.checkpoint() if self.slow is None else self.slow.wait())
        results = [(member, await member.appliers[name](fields, sender)) for member in list(self.members)]
        await anyio.lowlevel.checkpoint()
        return next(result for member, result in results if member.me == sender)


class Member:
    """One sheep: sequencer, membership and table of volumes, as far as the rights ask them."""

    def __init__(self, wire, number):
        self.me = NodeId.of("127.0.0.1", 7000 + number)
        self.wire = wire
        self.appliers = {}
        self.left = []
        self.snapshots = set()
        vdis = SimpleNamespace(readonly=self.snapshots.__contains__, deleted=set())
        state = SimpleNamespace(me=SimpleNamespace(id=self.me), vdis=vdis)
        self.rights = MapLeases(state, self, self)
        self.heard = []
        party = MapLeaseListener()
        party.map_wanted = self.heard.append
        self.rights.listeners[OPEN] = party
        wire.members.append(self)

    def register(self, name, applier):
        self.appliers[name] = applier

    def extra(self, name, export, restore):
        self.export, self.restore = export, restore

    def on_left(self, hook):
        self.left.append(hook)

    async def submit(self, name, **fields):
        return await self.wire.submit(self.me, name, fields)


@pytest.fixture
def members():
    wire = Wire()
    return [Member(wire, number) for number in range(3)]


async def test_one_at_a_time(members):
    """The first has the right, the next hears that it is wanted, and gets it when it is given back."""
    first, second, third = members
    assert await first.rights.take(5, OPEN)
    assert not await second.rights.take(5, OPEN, wait=False)
    assert first.heard == []

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(second.rights.take, 5, OPEN)
        while not first.heard:
            await anyio.lowlevel.checkpoint()
        assert not second.rights.right(5, OPEN)
        await first.rights.give(5, OPEN)

    assert second.rights.right(5, OPEN) and not first.rights.right(5, OPEN)
    assert not third.rights.right(5, OPEN)


async def test_what_is_given_back_does_not_return(members):
    """A request during a release finds the former owner in the table, which must not take that for a new grant."""
    first, second, _ = members
    await first.rights.take(5, OPEN)

    async with anyio.create_task_group() as tasks:
        first.wire.slow = anyio.Event()
        tasks.start_soon(first.rights.give, 5, OPEN)
        while first.rights.right(5, OPEN):
            await anyio.lowlevel.checkpoint()
        # delivered before the message that gives the right back
        for member in members:
            await member.appliers["map.taken"]({"vid": 5, "party": 0, "wait": True}, second.me)
        assert not first.rights.right(5, OPEN)
        first.wire.slow.set()

    assert second.rights.right(5, OPEN) and not first.rights.right(5, OPEN)


async def test_given_back_while_the_cluster_does_not_answer(members):
    """A waiting party still gets the lease, as soon as the cluster driver takes the release."""
    first, second, _ = members
    await first.rights.take(5, OPEN)

    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(second.rights.take, 5, OPEN)
            while not first.heard:
                await anyio.lowlevel.checkpoint()
            first.wire.errors = [ClusterUnavailable("no answer"), ClusterUnavailable("no answer")]
            await first.rights.give(5, OPEN)

    assert second.rights.right(5, OPEN) and not first.rights.right(5, OPEN)


async def test_given_back_by_who_leaves(members):
    """A session that ends meanwhile is no error: the right ends with it."""
    first, second, _ = members
    await first.rights.take(5, OPEN)
    first.wire.errors = [SessionLost("cut off")]

    await first.rights.give(5, OPEN)
    for hook in second.left:
        hook(first.me)

    assert not first.rights.right(5, OPEN)
    assert await second.rights.take(5, OPEN, wait=False)


async def test_each_turn_has_its_number(members):
    """Who had the right, lost it and got it again can tell."""
    first = members[0]
    await first.rights.take(5, OPEN)
    before = first.rights.right(5, OPEN)
    await first.rights.give(5, OPEN)
    await first.rights.take(5, OPEN)

    assert first.rights.right(5, OPEN) not in (0, before)


async def test_a_member_that_leaves_has_no_right(members):
    """The next party in the queue gets the lease."""
    first, second, _ = members
    await first.rights.take(5, OPEN)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(second.rights.take, 5, OPEN)
        while not first.heard:
            await anyio.lowlevel.checkpoint()
        for member in members[1:]:
            for hook in member.left:
                hook(first.me)

    assert second.rights.right(5, OPEN)


async def test_snapshot_takes_the_right_along(members):
    """The lease moves to the volume's new vid, and the former vid has none any more."""
    first, second, _ = members
    await first.rights.take(5, OPEN)
    for member in members:
        member.snapshots.add(5)
        member.rights.retired(5, 6)

    assert first.rights.right(6, OPEN) and not first.rights.right(5, OPEN)
    with pytest.raises(VdiNotFound):
        await second.rights.take(5, OPEN)


async def test_who_waits_asks_again_after_a_lost_session(members):
    """The state of the others knows nothing of who waited here."""
    first, second, _ = members
    await first.rights.take(5, OPEN)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(second.rights.take, 5, OPEN)
        while not first.heard:
            await anyio.lowlevel.checkpoint()
        for hook in first.left:
            hook(second.me)
        second.restore(first.export())
        while len(first.heard) < 2:
            await anyio.lowlevel.checkpoint()
        await first.rights.give(5, OPEN)

    assert second.rights.right(5, OPEN)


async def test_never_two_at_once(members):
    """A party whose request returns has the lease, and no other has it, however the requests interleave."""

    async def party(member, kind):
        for turn in range(10):
            await member.rights.take(5, kind)
            having = [(other.me.port, each) for other in members for each in Party if other.rights.right(5, each)]
            assert having == [(member.me.port, kind)]
            for _ in range(turn % 3):
                await anyio.lowlevel.checkpoint()
            await member.rights.give(5, kind)

    with anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            for member in members:
                for kind in Party:
                    tasks.start_soon(party, member, kind)


async def test_what_another_caller_gives_back(members):
    """A request that was answered while another local caller released the lease starts again."""
    first, _, _ = members
    await first.rights.take(5, CLASSIC)
    first.wire.slow = anyio.Event()
    had = []

    async def ask():
        await first.rights.take(5, CLASSIC)
        had.append(first.rights.right(5, CLASSIC))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(first.rights.give, 5, CLASSIC)
        while first.rights.right(5, CLASSIC):
            await anyio.lowlevel.checkpoint()
        tasks.start_soon(ask)
        await anyio.lowlevel.checkpoint()
        first.wire.slow.set()

    assert had == [2]


async def test_the_table_travels(members):
    """A joiner knows who has the right and who waits."""
    first, second, third = members
    await first.rights.take(5, CLASSIC)
    third.restore(first.export())

    assert third.export() == first.export() != []
    third.restore(None)
    assert third.export() == []
    assert not await second.rights.take(5, OPEN, wait=False)
