"""The management API on simulated clusters: repeated calls, two operators, scopes, and nodes that die."""

import random
from contextlib import suppress

import pytest
import trio

from sheepdog.client.management import (
    AttachmentConflict,
    ById,
    Changed,
    NameTaken,
    NotFound,
    NotPermitted,
    QuotaExceeded,
    Rate,
    Retention,
    Scope,
)
from sheepdog.encryption import keyslots
from sheepdog.errors import (
    ClusterUnavailable,
    InvalidParameters,
    SheepdogError,
    TagNotFound,
    VdiExists,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.model.settings import INCOMPLETE, Change

from .cases import seeds
from .managing import MiB, api, on_cluster, read, write


def test_repeated_calls():
    """Each call can be repeated through another node, and a different request for the same name is refused."""

    async def scenario(simulation, one, two):
        volume = await one.create_volume("a", 4 * MiB, labels={"team": "web"})
        assert await two.create_volume("a", 4 * MiB, labels={"team": "web"}) == volume
        for other in ({"labels": {"team": "db"}}, {"redundancy": "3"}, {"write_back": True}, {"exclusive": True}):
            with pytest.raises(VdiExists):
                await two.create_volume("a", 4 * MiB, **other)
        with pytest.raises(VdiExists):
            await two.create_volume("a", 5 * MiB)

        snapshot = await one.take_snapshot("a", "s")
        assert await two.take_snapshot(volume, "s") == snapshot
        clone = await one.clone_snapshot(snapshot, "b", size_bytes=8 * MiB)
        assert await two.clone_snapshot(("a", "s"), "b", size_bytes=8 * MiB) == clone
        with pytest.raises(VdiExists):
            await two.take_group_snapshot(["a", "b"], "s")
        assert await one.take_group_snapshot(["a", "b"], "g") == await two.take_group_snapshot(["a", "b"], "g")

        before = await one.get_volume(volume)
        await one.roll_back(snapshot, vid=before.vid)
        with pytest.raises(Changed):
            await two.roll_back(snapshot, vid=before.vid)
        for side in (one, two):
            await side.rename_volume(volume, "c")
            assert (await side.resize_volume(volume, 6 * MiB)).name == "c"
        for side in (one, two):
            assert (await side.wait(await side.delete_snapshot(snapshot))).finished
            assert (await side.wait(await side.delete_volume(volume))).finished
        with pytest.raises(VdiNotFound):
            await one.delete_volume(volume, missing_ok=False)

        assert [(one.volume, one.tag) for one in await two.list_snapshots()] == [("b", "g"), ("c", "g")]
        assert [(one.name, one.size_bytes) for one in await two.list_volumes()] == [("b", 8 * MiB)]

    on_cluster(scenario)


@pytest.fixture
def quick_header(monkeypatch):
    """Keys are cheap to derive."""
    for name, value in (("ARGON2_KIB", 64), ("ARGON2_PASSES", 1), ("STRIPES", 100)):
        monkeypatch.setattr(keyslots, name, value)


def test_a_creation_that_fails_late_keeps_its_volume(monkeypatch, quick_header):
    """The encrypted volume is complete, so a repeated call may have returned it, when the first one gets an error."""

    async def scenario(simulation, one, two):
        settings = simulation.nodes[0].sheep.control.vdis.settings
        change = settings.change_even_if_full

        async def unconfirmed(changes):
            await change(changes)
            if Change(INCOMPLETE, b"a", None) in changes:
                raise ClusterUnavailable("the change is in force, but a member has not confirmed it")

        monkeypatch.setattr(settings, "change_even_if_full", unconfirmed)
        with pytest.raises(SheepdogError, match="not confirmed"):
            await one.create_volume("a", MiB, passphrase="secret")

        assert [volume.name for volume in await two.list_volumes()] == ["a"]

    on_cluster(scenario)


def test_a_repeated_creation_deletes_no_renamed_volume(monkeypatch, quick_header):
    """A node has died after it had reserved the name of an encrypted volume. No other volume inherits the note."""

    async def scenario(simulation, one, two):
        await two.create_volume("data", MiB)
        await write(simulation, "data", 0, b"precious")

        async def die(*arguments):
            interrupted.cancel()
            await trio.lowlevel.checkpoint()

        monkeypatch.setattr(simulation.nodes[0].sheep.control.vdis, "_new_volume", die)
        with trio.CancelScope() as interrupted:
            await one.create_volume("a", MiB, passphrase="secret")
        await two.rename_volume("data", "a")
        with pytest.raises(VdiExists):
            await two.create_volume("a", MiB, passphrase="secret")

        assert await read(simulation, "a", 0, 8) == b"precious"

    on_cluster(scenario)


def test_ids_never_lead_to_another_volume():
    """An id follows its volume through a rename, and does not pass to a new volume of the same name."""

    async def scenario(simulation, one, two):
        await simulation.client("dog").create_volume("a", MiB)  # by the classic protocol, so without an id
        old = await one.get_volume("a")
        snapshot = await one.take_snapshot(old, "s")
        await two.rename_volume("a", "b")
        assert (await one.get_volume(ById(old.id.upper()))).name == "b"
        assert (await one.get_snapshot(snapshot)).volume == "b"
        await two.delete_volume("b")
        new = await two.create_volume("b", MiB)

        await one.delete_volume(old)
        for call in (one.resize_volume(old, 2 * MiB), one.take_snapshot(old, "t"), one.attach(old, "10.1.1.1")):
            with pytest.raises(VdiNotFound):
                await call
        assert await one.list_volumes() == [new]
        assert (await one.clone_snapshot(snapshot, "c")).parent_vid == snapshot.vid

    on_cluster(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-6"))
def test_operators_at_once(seed):
    """While one operator snapshots and renames a volume, another changes it by id. No change is lost or misplaced."""

    async def scenario(simulation, one, two):
        volume = await one.create_volume("name-0", MiB)
        rng = random.Random(seed)

        async def disturb():
            for number in range(6):
                await trio.sleep(rng.random() / 20)
                await one.take_snapshot(volume, f"s{number}")
                await one.rename_volume(volume, f"name-{number + 1}")
                await one.create_volume(f"name-{number}", MiB)
                await one.set_labels(volume, {f"one{number}": ""})

        async def change():
            for number in range(6):
                await two.resize_volume(volume, (2 + number) * MiB)
                await two.set_labels(volume, {f"two{number}": ""})
                await two.attach(volume, f"10.1.1.{number}", shared=True)
                assert (await two.take_snapshot(volume, f"t{number}")).size_bytes == (2 + number) * MiB

        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb)
            nursery.start_soon(change)

        *others, final = await two.list_volumes()
        assert (final.id, final.size_bytes, len(final.labels), len(final.attachments.hosts)) == (
            volume.id,
            7 * MiB,
            12,
            6,
        )
        assert [(other.size_bytes, other.labels, other.attachments) for other in others] == [(MiB, {}, None)] * 6
        assert len(await two.list_snapshots(volume)) == len(await two.list_snapshots()) == 12

    on_cluster(scenario, seed)


def test_in_use_right_after_a_snapshot():
    """An open volume cannot be deleted or rolled back while its gateway still reads the inode of its new vid.
    Deleting the snapshot by force in that time does not disturb it."""

    async def scenario(simulation, one, two):
        await one.create_volume("a", MiB)
        gateway = simulation.nodes[2].sheep
        guest = await gateway.volumes.open("a", user="a guest")
        present = gateway.control.volumes.present

        async def slowly(vid):
            await trio.sleep(5)
            return await present(vid)

        gateway.control.volumes.present = slowly
        snapshot = await one.take_snapshot("a", "s")

        assert list((await two.usage()).hosts) == [(await two.get_volume("a")).vid]
        for call in (two.delete_volume("a"), two.roll_back(snapshot)):
            with pytest.raises(VdiLocked, match="a guest"):
                await call
        await two.delete_snapshot(snapshot, force=True)
        await guest.refresh()
        assert guest.info.vid == (await two.get_volume("a")).vid

    on_cluster(scenario)


@pytest.mark.slow
def test_lists_during_snapshots():
    """A volume is in every list and on exactly one page, also while snapshots keep changing its vid."""

    async def scenario(simulation, one, two):
        names = [f"v{number}" for number in range(5)]
        for name in names:
            await one.create_volume(name, MiB, labels={"odd": ""} if name in ("v1", "v3") else {})

        async def snapshots():
            for number in range(8):
                await one.take_group_snapshot(names[1:4], f"s{number}")
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(snapshots)
            while True:
                first = await two.page_of_volumes(limit=3)
                second = await two.page_of_volumes(limit=3, after=first.next)
                assert ([volume.name for volume in first.items + second.items], second.next) == (names, None)

        assert [volume.name for volume in await two.list_volumes(labels={"odd": ""})] == ["v1", "v3"]
        assert [volume.name for volume in await two.list_volumes(prefix="v4")] == ["v4"]
        assert [snapshot.number for snapshot in await two.list_snapshots("v2")] == list(range(1, 9))

    on_cluster(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-6"))
def test_a_node_dies_during_calls(seed):
    """The caller repeats its calls on another node, and ends with exactly one of everything."""

    async def scenario(simulation, one, two):
        async def calls(side):
            volume = await side.create_volume("a", MiB, labels={"team": "web"})
            await side.clone_snapshot(await side.take_snapshot(volume, "s"), "b")
            await side.resize_volume("b", MiB)

        async def first_try():
            with suppress(SheepdogError):
                await calls(one)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(first_try)
            await trio.sleep(random.Random(seed).random() / 4)
            await simulation.kill(0)
            nursery.cancel_scope.cancel()
        await calls(two)

        assert [(volume.name, volume.labels) for volume in await two.list_volumes()] == [
            ("a", {"team": "web"}),
            ("b", {}),
        ]
        assert [snapshot.tag for snapshot in await two.list_snapshots()] == ["s"]
        await trio.sleep(2)
        assert [node.state for node in await two.list_nodes()] == ["serving", "serving", "absent"]

    on_cluster(scenario, seed)


@pytest.mark.parametrize("scope", [Scope(prefix="my-"), Scope(labels={"tenant": "my"})], ids=["prefix", "label"])
def test_scope_hides_other_volumes(scope):
    """A restricted caller can neither see nor change other volumes, by name or by id, nor the cluster."""

    async def scenario(simulation, one, two):
        tenant = api(simulation, 2, scope)
        other = await one.create_volume("other", MiB)
        snapshot = await one.take_snapshot(other, "s")
        mine = await tenant.create_volume("my-a", MiB)
        own = await tenant.take_snapshot(mine, "s")
        before = await one.get_volume(other)

        for volume in ("other", other):
            for call in (
                tenant.get_volume(volume), tenant.resize_volume(volume, 2 * MiB), tenant.rename_volume(volume, "my-b"),
                tenant.take_snapshot(volume, "t"), tenant.take_group_snapshot([mine, volume], "t"),
                tenant.set_labels(volume, {"tenant": "my"}), tenant.set_limits(volume, iops=1),
                tenant.set_write_back(volume, True), tenant.attach(volume, "10.1.1.1"), tenant.detach(volume, None),
                tenant.unrestrict(volume), tenant.volume_users(volume), tenant.delete_volume(volume, missing_ok=False),
            ):  # fmt: skip
                with pytest.raises(VdiNotFound):
                    await call
        for which in (("other", "s"), snapshot):
            for call in (
                tenant.get_snapshot(which), tenant.clone_snapshot(which, "my-c"), tenant.roll_back(which),
                tenant.delete_snapshot(which, missing_ok=False), tenant.changed_blocks(own, which),
                tenant.snapshot_users(which),
            ):  # fmt: skip
                with pytest.raises((VdiNotFound, TagNotFound)):
                    await call
        for call in (
            tenant.health(), tenant.list_nodes(), tenant.list_jobs(), tenant.usage(), tenant.list_attachments(),
            tenant.schedule_command("x", "cluster check", every="day"), tenant.schedule_snapshots(["*"], every="hour"),
            tenant.create_token("x"), tenant.list_tokens(), tenant.revoke_token("x"), tenant.list_hosts_with_secrets(),
            tenant.move_volume(mine, redundancy="1"), tenant.set_trash_retention(0), tenant.capacity(),
            tenant.create_volume("theirs", MiB, labels={"tenant": "them"}),
        ):  # fmt: skip
            with pytest.raises(NotPermitted):
                await call
        with pytest.raises((NotPermitted, VdiExists)):
            await tenant.create_volume("other", MiB)

        assert await tenant.list_snapshots("other") == []
        assert ([volume.id for volume in await tenant.list_volumes()], await tenant.list_snapshots()) == (
            [mine.id],
            [own],
        )
        assert (await one.get_volume(other), await one.list_snapshots("other")) == (before, [snapshot])

    on_cluster(scenario)


def test_labels_do_not_adopt_snapshots():
    """A tenant cannot reach the snapshots of a deleted volume by taking its name, nor leave its own behind."""

    async def scenario(simulation, one, two):
        tenant = api(simulation, 2, Scope(labels={"tenant": "my"}))
        await one.take_snapshot(await one.create_volume("old", MiB), "secret")
        await one.delete_volume("old")
        mine = await tenant.create_volume("mine", MiB)
        own = await tenant.take_snapshot(mine, "s")

        for call in (
            tenant.create_volume("old", MiB),
            tenant.clone_snapshot(own, "old"),
            tenant.rename_volume(mine, "old"),
        ):
            with pytest.raises(VdiExists):
                await call
        with pytest.raises(NotPermitted):
            await tenant.set_labels(mine, remove=["tenant"])
        with pytest.raises(VdiLocked):
            await tenant.delete_volume(mine)
        assert await tenant.list_snapshots() == [own]

    on_cluster(scenario)


def test_quota_holds_on_all_nodes_at_once():
    """Concurrent calls through three nodes fill a quota exactly, and snapshots, clones and growth count."""

    async def scenario(simulation, one, two):
        tenants = [api(simulation, number, Scope(prefix="t-", quota_bytes=4 * MiB)) for number in range(3)]

        async def create(number):
            with suppress(QuotaExceeded):
                await tenants[number % 3].create_volume(f"t-{number}", MiB)

        async with trio.open_nursery() as nursery:
            for number in range(9):
                nursery.start_soon(create, number)
        tenant = tenants[0]
        first, second, *rest = await tenant.list_volumes()
        assert len(rest) == 2
        assert await tenant.create_volume(first.name, MiB) == first

        await tenant.delete_volume(second)
        snapshot = await tenant.take_snapshot(first, "s")
        for call in (
            tenant.take_snapshot(first, "t"),
            tenant.clone_snapshot(snapshot, "t-c"),
            tenant.resize_volume(first, 2 * MiB),
        ):
            with pytest.raises(QuotaExceeded):
                await call
        await tenant.delete_snapshot(snapshot)
        assert (await tenant.resize_volume(first, 2 * MiB)).size_bytes == 2 * MiB

    on_cluster(scenario)


def test_settings_schedules_and_tokens():
    """What is set through one node is in force on another at once, and bad input changes nothing."""

    async def scenario(simulation, one, two):
        await one.create_volume("a", MiB)
        await one.set_limits("a", iops=100)
        assert await two.set_limits("a", bandwidth=MiB, burst_s=2) == Rate(100, MiB, 2)
        await one.set_write_back("a", True)
        await one.attach("a", "10.1.1.1")
        with pytest.raises(AttachmentConflict):
            await two.attach("a", "10.1.1.2")
        await one.schedule_snapshots(["a"], keep=Retention(daily=3), at="02:30")
        await one.schedule_command("check", "cluster check", every="week")
        token = await one.create_token("ci", prefix="ci-", quota_bytes=MiB)
        with pytest.raises(NameTaken):
            await two.create_token("ci")
        before = await two.get_volume("a")
        for call in (
            one.set_labels("a", {"a=b": "c"}), one.set_labels("a", {str(key): "" for key in range(33)}),
            one.set_limits("a", iops=-1), one.resize_volume("a", 1), one.take_snapshot("a", "12"),
            one.create_volume("", MiB), one.create_volume("x", 1 << 50), one.create_volume("x", MiB, redundancy="3:1"),
            one.create_volume("x", MiB, object_bytes=3 * MiB), one.page_of_volumes(after="no"),
            one.schedule_snapshots(["a"]), one.schedule_command("x", "vdi write a", every="day"),
        ):  # fmt: skip
            with pytest.raises(InvalidParameters):
                await call

        assert await two.list_volumes() == [before]
        assert (before.write_back, before.attachments.hosts) == (True, ("10.1.1.1",))
        assert [(its.name, its.every) for its in await two.list_schedules()] == [("a", "daily"), ("check", "weekly")]
        assert (await two.check_token(token)).scope == Scope("ci-", quota_bytes=MiB)
        assert await two.check_token(token[:-1] + "01"[token[-1] == "0"]) is None
        await one.revoke_token("ci")
        assert (await two.check_token(token), await two.list_tokens()) == (None, [])
        await one.remove_schedules("command", ["check"])
        with pytest.raises(NotFound):
            await two.remove_schedules("command", ["check"], missing_ok=False)

    on_cluster(scenario)


def test_a_job_reports_progress_through_any_node():
    """A slow deletion can be followed from a node that does not run it."""

    async def scenario(simulation, one, two):
        await one.create_volume("a", 8 * MiB)
        for index in range(8):
            await write(simulation, "a", index * MiB, b"x")
        seen = []

        job = await one.delete_volume("a", batch=1, pause_s=1)
        await trio.sleep(1.5)
        assert [listed.total for listed in await two.list_jobs()] == [8]
        ended = await two.wait(job.id, seen.append)

        assert ended.finished
        assert {state.total for state in seen} <= {0, 8} and len({state.done for state in seen}) > 3
        with pytest.raises(NotFound):
            await two.get_job("no-such-job")

    on_cluster(scenario)
