"""Volumes whose inode is unreadable keep their name, and the operator can delete them."""

import anyio
import pytest

from sheepdog.daemon.control.cluster import messages
from sheepdog.errors import ProtocolError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.vdi_state import LockState, VdiState
from sheepdog.wire.results import Result

from .world import machines

pytestmark = pytest.mark.anyio


async def cluster(world, count=2):
    sheep = await world.start_all(*range(count))
    await sheep[0].format()
    return sheep


def lose(world, vid):
    """Removes all replicas of the inode."""
    del world.space.pages[inode_oid(vid)]


async def test_keeps_its_name():
    """No other volume takes the name of one that cannot be read, whichever sheep is asked, and the error is its own."""
    async with machines() as world:
        one, two = await cluster(world)
        _, vid = await one.new_vdi(b"vm")
        three = (await world.start_all(2))[0]
        await world.agreed(one, two, three)
        lose(world, vid)

        for sheep in (one, two, three):
            assert (await sheep.new_vdi(b"vm"))[0] == Result.VDI_EXIST
            assert (await sheep.find(b"vm"))[0] == Result.VDI_READ


async def test_is_deleted():
    """An unreadable volume can be deleted like any other. Its name is then free, even after a restart of all."""
    async with machines() as world:
        one, two = await cluster(world)
        _, vid = await one.new_vdi(b"vm")
        lose(world, vid)

        assert await two.delete(b"vm") == 0
        assert (await one.find(b"vm"))[0] == Result.NO_VDI
        await world.kill(one, two)
        one, _ = await world.start_all(0, 1)
        assert (await one.find(b"vm"))[0] == Result.NO_VDI
        assert await one.new_vdi(b"vm") == (0, vid + 1)


async def test_others_are_found():
    """A snapshot that cannot be read hides neither its volume nor other snapshots, older or newer; its tag is in doubt,
    and by its number it can be deleted."""
    async with machines() as world:
        one, _ = await cluster(world)
        _, first = await one.new_vdi(b"vm")
        for tag in (b"a", b"b", b"c"):
            assert (await one.snapshot(b"vm", tag))[0] == 0
        lose(world, first + 1)

        assert await one.find(b"vm") == (0, first + 3)
        assert await one.find(b"vm", b"a") == (0, first)
        assert await one.find(b"vm", b"c") == (0, first + 2)
        assert (await one.find(b"vm", b"b"))[0] != Result.NO_TAG
        assert (await one.find(b"vm", b"", 2))[0] == Result.VDI_READ
        assert await one.delete(b"vm", b"", 2) == 0
        assert (await one.find(b"vm", b"b"))[0] == Result.NO_TAG


async def test_new_volume_above_a_lost_snapshot():
    """A snapshot that cannot be read does not keep the name from a new volume, which counts on from it."""
    async with machines() as world:
        one, _ = await cluster(world)
        _, first = await one.new_vdi(b"vm")
        await one.snapshot(b"vm", b"a")
        await one.delete(b"vm")
        lose(world, first)

        assert await one.new_vdi(b"vm") == (0, first + 2)
        assert world.space.header(first + 2).snap_id == 2


def test_names_in_messages():
    """A state says its name beside the fields that a sheep of 0.1.0 reads, locked or not; nonsense is refused."""
    free = VdiState(vid=7, copies=2, name=b"vm", snap_id=3)
    locked = VdiState(vid=7, lock_state=LockState.SHARED, name=b"vm", snap_id=3)
    for state in (free, locked, VdiState(vid=7)):
        assert messages.unpack_state(messages.pack_state(state)) == state
    assert not isinstance(messages.pack_state(free)[6], bytes)
    assert messages.pack_state(locked)[6] == locked.pack()

    for name, snap_id in (("vm", 1), (b"x" * 256, 1), (b"vm", -1), (b"vm", None)):
        with pytest.raises(ProtocolError):
            messages.unpack_state([7, 1, 0, 22, 0, 0, None, name, snap_id])


async def test_names_of_volumes_that_others_wrote():
    """A volume whose inode was written by a client has a name after its first lookup."""
    async with machines() as world:
        one, _ = await cluster(world)
        _, vid = await one.new_vdi(b"vm")
        known = one.state.vdis.get(vid)
        one.state.vdis.forget(vid)
        one.state.vdis.put(VdiState(vid=vid, copies=1))
        one.state.vdis.use(vid)
        assert await one.find(b"vm") == (0, vid)

        assert one.state.vdis.get(vid).name == known.name == b"vm"
        assert InodeHeader.unpack(world.space.peek(inode_oid(vid), 0, 572)).name == b"vm"


# ---- after a restart of all sheep


async def restart(world, *sheep):
    """All sheep were killed, after they had the time to write down what they know, and are back."""
    await anyio.sleep(3)
    await world.kill(*sheep)
    return await world.start_all(*range(len(sheep)))


async def test_after_a_restart():
    """Volumes of which no inode is there when all sheep are started are known nevertheless, snapshots too."""
    async with machines() as world:
        sheep = await cluster(world)
        _, vid = await sheep[0].new_vdi(b"vm")
        await sheep[0].snapshot(b"vm", b"s")
        await sheep[0].new_vdi(b"other")
        known = sheep[1].state.vdis.states()
        for oid in list(world.space.pages):
            del world.space.pages[oid]
        sheep = await restart(world, *sheep)
        await world.agreed(*sheep)

        assert sheep[0].state.vdis.states() == sheep[1].state.vdis.states() == known
        for one in sheep:
            assert (await one.new_vdi(b"vm"))[0] == Result.VDI_EXIST
        assert await sheep[0].delete(b"vm") == 0
        assert await sheep[1].new_vdi(b"vm") == (0, vid + 2)


async def test_interrupted_snapshot():
    """A table that was saved during a snapshot does not make the volume a snapshot if that was rolled back."""
    async with machines() as world:
        sheep = await cluster(world)
        _, vid = await sheep[0].new_vdi(b"vm")

        async with sheep[0].control.sequencer.exclusive() as lock:
            state = messages.pack_state(VdiState(vid=vid + 1, copies=1, name=b"vm", snap_id=2))
            await lock.change("vdi.prepare", vid=vid + 1, base=vid, retired=vid, state=state)
            assert sheep[1].state.vdis.readonly(vid)
            await anyio.sleep(3)
            written = [one.disks.metadata for one in sheep]
            await lock.finish("vdi.undone", vid=vid + 1, retired=vid)
        await world.kill(*sheep)
        for one, data in zip(sheep, written, strict=True):
            one.disks.metadata = data
        sheep = await world.start_all(0, 1)
        await world.agreed(*sheep)

        assert [known.vid for known in sheep[0].state.vdis.states()] == [vid]
        assert not sheep[0].state.vdis.readonly(vid)


async def test_deleted_volumes_after_a_restart():
    """The number of a deleted volume stays taken though its inode is not there: what stands behind it is found."""
    async with machines() as world:
        sheep = await cluster(world)
        _, first = await sheep[0].new_vdi(b"vm")
        await sheep[0].delete(b"vm")
        assert await sheep[0].new_vdi(b"vm") == (0, first + 1)
        await anyio.sleep(3)
        lose(world, first)
        sheep = await restart(world, *sheep)
        await world.agreed(*sheep)

        assert await sheep[0].find(b"vm") == (0, first + 1)
