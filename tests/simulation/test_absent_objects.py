"""An object whose hosts are away is not taken for one that does not exist, and the reverse."""

from dataclasses import replace

import pytest
import trio

from sheepdog.daemon.control.catalog.attributes import Attributes
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.errors import ObjectAbsent, ObjectNotFound
from sheepdog.model.attribute import Attribute
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result

from .managing import MiB, api
from .operations import run

BLOCKS = range(24)


async def cluster(simulation, hosts, **redundancy):
    await simulation.start(hosts)
    await simulation.format(shift=20, **redundancy)
    return simulation.nodes[0].sheep


async def with_blocks(simulation, hosts, **redundancy):
    """A hypervolume in which the even blocks exist."""
    sheep = await cluster(simulation, hosts, **redundancy)
    await sheep.hypervolumes.create("table")
    volume = await sheep.hypervolumes.open("table")
    for block in BLOCKS[::2]:
        await volume.create(block, b"x")
    return sheep, volume


async def outcomes(volume):
    found = []
    for block in BLOCKS:
        try:
            found.append("missing" if await volume.read(block, 0, 1) is None else "there")
        except ObjectAbsent as error:
            found.append("absent" if "10.0.0." in error.absent else error)
    return found


def holders(simulation, sheep, oid):
    nodes = sheep.placer.placement(oid).replica_nodes
    return {node.number for node in simulation.nodes if node.node.id in nodes}


async def lose(simulation, *numbers):
    for number in numbers:
        await simulation.kill(number)
    await trio.sleep(60)


WHOLE = ["there", "missing"] * (len(BLOCKS) // 2)


@pytest.mark.parametrize(("hosts", "copies", "away"), [(3, 1, {2}), (4, 2, {2, 3})])
def test_blocks_on_absent_hosts(hosts, copies, away):
    """Exactly those whose replica nodes are all away are absent, until the hosts return."""

    async def scenario(simulation):
        sheep, volume = await with_blocks(simulation, hosts, copies=copies)
        hidden = [holders(simulation, sheep, data_oid(volume.vid, block)) <= away for block in BLOCKS]
        assert any(hidden[::2])

        await lose(simulation, *away)
        assert await outcomes(volume) == ["absent" if gone else one for gone, one in zip(hidden, WHOLE, strict=True)]

        for number in away:
            await simulation.restart(number)
        await simulation.settled()
        assert await outcomes(volume) == WHOLE

    run(scenario, setup="init")


@pytest.mark.parametrize("redundancy", [{"copies": 3}, {"copies": 3, "policy": 0x11}], ids=["3", "2:1"])
def test_a_tolerated_absence_hides_nothing(redundancy):
    """The other replica nodes prove that a block does not exist."""

    async def scenario(simulation):
        _, volume = await with_blocks(simulation, 4, **redundancy)
        await lose(simulation, 3)

        assert await outcomes(volume) == WHOLE

    run(scenario, setup="init")


def test_a_host_that_was_given_up():
    """Its blocks no longer exist."""

    async def scenario(simulation):
        _, volume = await with_blocks(simulation, 3, copies=1)
        await lose(simulation, 2)
        before = await outcomes(volume)

        await api(simulation, 0).remove_host(simulation.nodes[2].host, lost=True, force=True)
        await trio.sleep(10)

        assert "absent" in before and await outcomes(volume) == [one.replace("absent", "missing") for one in before]

    run(scenario, setup="init")


def test_a_host_returns_during_the_search(monkeypatch):
    """The answer from before its return is void."""
    find, returning = Finder.find, []

    async def scenario(simulation):
        async def find_late(finder, *what, **options):
            if returning:
                await simulation.restart(returning.pop())
                await simulation.settled()
            return await find(finder, *what, **options)

        sheep, volume = await with_blocks(simulation, 3, copies=1)
        block = next(one for one in BLOCKS[::2] if holders(simulation, sheep, data_oid(volume.vid, one)) == {2})
        await lose(simulation, 2)
        monkeypatch.setattr(Finder, "find", find_late)
        returning.append(2)

        assert bytes(await volume.read(block, 0, 1)) == b"x" and not returning

    run(scenario, setup="init")


def test_a_miss_in_a_complete_cluster_needs_no_search(monkeypatch):
    """Most S3 uploads begin with one."""

    async def scenario(simulation):
        sheep, volume = await with_blocks(simulation, 3, copies=3)
        await outcomes(volume)
        monkeypatch.setattr(sheep.control.absentees, "of", None)

        assert await outcomes(volume) == WHOLE
        with pytest.raises(ObjectNotFound):
            await sheep.objects.read(data_oid(volume.vid, 1), 0, 1)

    run(scenario, setup="init")


def test_attributes_on_an_absent_host():
    """One is not reported as missing or made a second time, and a rename or a backup does not leave it behind."""

    async def scenario(simulation):
        sheep, one = await cluster(simulation, 3, copies=1), api(simulation, 0)
        inode = holders(simulation, sheep, inode_oid((await one.create_volume("disk", MiB)).vid))
        keys = (Attribute(name=b"disk", key=b"%d" % number, value=b"v") for number in range(99))
        attribute, (host,) = next(
            (its, hosts)
            for its in keys
            if not (hosts := holders(simulation, sheep, its.oid_at(its.first_id))) & {0, *inode}
        )

        async def ask(flags):
            request = Request(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=attribute.pack())
            return (await Attributes(sheep.control.vdis).get_vdi_attr(request)).result

        assert await ask(Flag.CREAT) == Result.SUCCESS
        await lose(simulation, host)

        for flags in (0, Flag.DEL, Flag.CREAT | Flag.EXCL):
            with pytest.raises(ObjectAbsent):
                await ask(flags)
        with pytest.raises(ObjectAbsent, match="attributes of disk"):
            await one.rename_volume("disk", "other")
        assert list((await sheep.control.renames.attributes.find_attributes([vdi_hash(b"disk")]))[1])

        await simulation.restart(host)
        await simulation.settled()
        assert await ask(Flag.CREAT | Flag.EXCL) == Result.VDI_EXIST
        await one.rename_volume("disk", "other")

    run(scenario, setup="init")


def test_hosts_that_have_failed_one_by_one_hide_no_attribute():
    """Recovery has restored the replicas in between."""

    async def scenario(simulation):
        await cluster(simulation, 5, copies=2)
        await api(simulation, 0).create_volume("disk", MiB)
        for number in (4, 3):
            await lose(simulation, number)
            await simulation.settled()

        await api(simulation, 0).rename_volume("disk", "other")

        assert (await api(simulation, 0).get_volume("other")).name == "other"

    run(scenario, setup="init")


def report_an_absent_disk(monkeypatch, node):
    """These nodes have no configuration file, so they would give a disk up. ``tests/faults`` has real ones."""

    async def ask(absentees):
        absentees._disks = {node.node.id: ["/a"]}

    monkeypatch.setattr(Absentees, "_ask_for_disks", ask)


def test_a_host_and_a_disk_hide_attributes_together(monkeypatch):
    """Each alone would leave one of the two replicas."""

    async def scenario(simulation):
        await cluster(simulation, 3, copies=2)
        await api(simulation, 0).create_volume("disk", MiB)
        report_an_absent_disk(monkeypatch, simulation.nodes[1])
        await lose(simulation, 2)

        with pytest.raises(ObjectAbsent, match=r"attributes of disk.*the disk /a"):
            await api(simulation, 0).rename_volume("disk", "other")

    run(scenario, setup="init")


def test_a_volume_on_an_absent_disk_is_not_lost(monkeypatch):
    """Health would advise the operator to delete it."""

    async def scenario(simulation):
        sheep = await cluster(simulation, 3, copies=1)
        vid = (await api(simulation, 0).create_volume("disk", MiB)).vid
        (host,) = holders(simulation, sheep, inode_oid(vid))
        assert [one.state for one in await sheep.control.absence.away([vid])] == ["lost"]  # if it cannot be read

        report_an_absent_disk(monkeypatch, simulation.nodes[host])

        (found,) = await sheep.control.absence.away([vid])
        assert (found.state, found.away) == ("unavailable", (f"the disk /a of {simulation.nodes[host].node.id.text}",))

    run(scenario, setup="init")


@pytest.mark.parametrize(("hosts", "copies", "away"), [(3, 1, {2}), (4, 2, {2, 3})])
def test_a_removed_block_does_not_return_with_its_hosts(hosts, copies, away):
    """No map contradicts their replicas, so the record of the removal must last until they are back."""

    async def scenario(simulation):
        sheep, volume = await with_blocks(simulation, hosts, copies=copies)
        hidden = [one for one in BLOCKS[::2] if holders(simulation, sheep, data_oid(volume.vid, one)) == away]
        await lose(simulation, *away)
        await trio.sleep(700)  # beyond the grace period
        for block in hidden:
            await volume.create(block, b"y")
        await volume.remove(hidden)

        for number in away:
            await simulation.restart(number)
        await simulation.settled()

        assert hidden and await outcomes(volume) == ["missing" if one in hidden else WHOLE[one] for one in BLOCKS]

    run(scenario, setup="init")


def test_a_removed_block_and_a_clean_epoch_that_a_host_has_missed(monkeypatch):
    """The other host leaves before it has told of that epoch. When it is back, the stale replica must not count."""

    async def scenario(simulation):
        _, volume = await with_blocks(simulation, 2, copies=2)
        await lose(simulation, 1)
        await volume.remove(BLOCKS[::2])
        with monkeypatch.context() as slow:
            slow.setattr(Lister, "others", lambda *_: trio.sleep(1))
            await simulation.restart(1)
            await simulation.until(lambda: simulation.nodes[1].sheep.state.serving, "the host to join")
            await simulation.kill(0)
        await trio.sleep(60)

        await simulation.restart(0)
        await simulation.settled()

        volume = await simulation.nodes[1].sheep.hypervolumes.open("table")
        assert set(await outcomes(volume)) == {"missing"}

    run(scenario, setup="init")


@pytest.mark.parametrize("change", [{"serving": False}, {"epoch": 99}])
def test_a_member_that_is_rejoining_counts_as_away(monkeypatch, change):
    """It names no absent disk any more, but the asking node has yet to see it join with that disk."""

    async def scenario(simulation):
        absentees = (await cluster(simulation, 2, copies=2)).control.absentees
        await simulation.settled()
        ask_all = absentees._ask_all

        async def rejoining(nodes):
            first, *others = await ask_all(nodes)
            return [replace(first, health=first.health | change), *others]

        monkeypatch.setattr(absentees, "_ask_all", rejoining)

        assert len(await absentees.of()) == 1

    run(scenario, setup="init")
