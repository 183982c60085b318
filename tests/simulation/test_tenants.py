"""What a tenant may do within its scope, and what binds it."""

from contextlib import suppress

import pytest
import trio

from sheepdog.client.management import (
    InvalidParameters,
    NotPermitted,
    QuotaExceeded,
    Rate,
    Retention,
    Scope,
    SheepdogError,
    VdiExists,
    VdiNotFound,
)
from sheepdog.model.features import KNOWN, FeatureSet
from sheepdog.model.settings import TENANT_SNAPSHOT
from sheepdog.model.trash import stored_name

from .managing import MiB, api, on_cluster, read, refused, with_token, write

BACKUP = "backup.0123456789abcdef.20250101T000000-abcdef"
SCOPES = pytest.mark.parametrize("where", [{"prefix": "t-"}, {"labels": {"team": "t"}}], ids=["prefix", "label"])


async def back_up(simulation, name):
    """Takes a snapshot as a backup does."""
    await simulation.nodes[0].sheep.control.channel.send("snapshot", {"names": [name.encode()], "tag": BACKUP.encode()})


@SCOPES
def test_the_quota_counts_what_the_tenant_made(where):
    """A rollback and the trash count. The operator's volumes, growth and snapshots neither count nor block."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", quota_bytes=10 * MiB, **where)
        await one.set_trash_retention(3600)
        await one.create_volume("t-gift", 50 * MiB, labels={"team": "t"})
        disk = await tenant.create_volume("t-a", MiB)
        small = await tenant.take_snapshot(disk, "small")
        await one.resize_volume(disk, 20 * MiB)
        large, _ = await one.take_snapshot(disk, "large"), await back_up(simulation, "t-a")
        await tenant.resize_volume("t-gift", 53 * MiB)
        assert await tenant.held_bytes() == 5 * MiB

        await tenant.roll_back(small)
        await refused(QuotaExceeded, tenant.roll_back(large), tenant.clone_snapshot(large, "t-c"))
        await refused(NotPermitted, tenant.delete_snapshot(large))
        await refused(InvalidParameters, *(who.take_snapshot(disk, BACKUP[:-1] + "x") for who in (one, tenant)))
        await refused(InvalidParameters, tenant.take_snapshot(disk, "auto-2030-01-01T00:00Z"))
        await tenant.delete_snapshot(small)
        await tenant.delete_volume(disk)
        assert ([one.tag for one in await one.list_snapshots()], await tenant.held_bytes()) == (["large"], 4 * MiB)

        assert (await tenant.restore_volume(disk)).name == "t-a"
        await tenant.delete_volume(disk)
        await tenant.purge_volume(disk)
        assert await tenant.held_bytes() == 3 * MiB

    on_cluster(scenario)


def test_the_trash_of_others():
    """A tenant neither reaches another's deleted volume, nor prepares the name under which the trash will keep it."""

    async def scenario(simulation, one, two):
        tenant, everything = (api(simulation, 2, scope) for scope in (Scope(labels={"t": ""}), Scope(prefix=".")))
        await one.set_trash_retention(3600)
        other, own = await one.create_volume("other", MiB), await tenant.create_volume("own", MiB)
        name = stored_name(other.id).decode()
        await refused(InvalidParameters, tenant.create_volume(name, MiB), tenant.rename_volume(own, name))
        await one.take_snapshot(other, "secret")
        await one.delete_volume(other)
        await tenant.delete_volume(own)

        await tenant.purge_volume(other)
        await refused(VdiNotFound, tenant.restore_volume(other), everything.get_snapshot((name, "other")))
        await refused(VdiExists, tenant.restore_volume(own, "other"))

        assert [[one.name for one in await who.list_trash()] for who in (tenant, everything)] == [["own"], []]
        assert len(await one.list_trash()) == 2

    on_cluster(scenario)


def test_what_the_operator_set_stays():
    """A tenant may go below the operator's limit and back, also in a clone, and changes only its own settings."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-")
        disk = await tenant.create_volume("t-a", MiB, labels={"own": "1"}, write_back=True)
        await tenant.attach(disk, "192.0.2.1", shared=True)
        await one.set_limits(disk, iops=100)
        await one.set_labels(disk, {"backup": "daily"})
        await one.set_write_back(disk, False)
        await one.attach(disk, "192.0.2.2", shared=True)
        await one.detach(disk, "192.0.2.1")
        await one.schedule_snapshots("t-a", every="year")
        clone = await tenant.clone_snapshot(await tenant.take_snapshot(disk, "s"), "t-b")

        for volume in (disk, clone):
            await tenant.set_limits(volume, iops=10, bandwidth=MiB)
            await refused(
                NotPermitted,
                *(tenant.set_limits(volume, **one) for one in ({"iops": 0}, {"iops": 101}, {"burst_s": 60})),
            )
            assert await tenant.set_limits(volume, iops=100, bandwidth=0) == Rate(100)
        await refused(
            NotPermitted, tenant.set_labels(disk, remove="backup"), tenant.set_write_back(disk, True),
            tenant.detach(disk, None), tenant.attach(disk, "192.0.2.1", shared=True),
            tenant.schedule_snapshots("t-a", every="day"),
        )  # fmt: skip
        await tenant.remove_schedules("snapshots", "t-a")
        assert await tenant.set_labels(disk, remove="own") == {"backup": "daily"}
        assert len(await one.list_schedules()) == 1
        await one.detach(disk, None)
        await refused(NotPermitted, tenant.unrestrict(disk))

    on_cluster(scenario)


def test_terms_of_a_token():
    """New volumes get the ceiling and an allowed redundancy, and no tenant asks for more than the cluster can place."""

    async def scenario(simulation, one, two):
        bound = await with_token(simulation, "b", prefix="b-", iops_max=50, redundancies="3", disk_classes="any")
        free = await with_token(simulation, "f", prefix="f-")

        disk = await bound.create_volume("b-a", MiB)

        assert (disk.redundancy, disk.limits) == ("3", Rate(50))
        await refused(
            NotPermitted, bound.set_limits(disk, iops=0), bound.create_volume("b-b", MiB, redundancy="2"),
            bound.create_volume("b-b", MiB, disk_class="ssd"), free.create_volume("f-a", 1, object_bytes=1 << 31),
        )  # fmt: skip
        await refused(InvalidParameters, *(free.create_volume("f-a", 1, redundancy=its) for its in ("31", "4:2")))

    on_cluster(scenario)


def test_tenants_do_not_fill_each_others_scope():
    """A label or a name that another token selects by is refused, and so is the former name of another's volume."""

    async def scenario(simulation, one, two):
        named = await with_token(simulation, "a", prefix="a-")
        labelled = await with_token(simulation, "b", labels={"team": "b"})
        first, second = await named.create_volume("a-1", MiB), await labelled.create_volume("b", MiB)
        await one.rename_volume(await one.create_volume("old", MiB), "new")

        await refused(
            NotPermitted, named.set_labels(first, {"team": "b"}), named.create_volume("a-2", MiB, labels={"team": "b"}),
            labelled.create_volume("a-2", MiB), labelled.rename_volume(second, "a-2"),
        )  # fmt: skip
        await refused(VdiExists, labelled.create_volume("old", MiB))

    on_cluster(scenario)


@pytest.mark.slow
@SCOPES
def test_schedules_and_flattening(where):
    """A tenant's schedule keeps to its volumes and its quota, beside the operator's, and stops with its token."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", quota_bytes=4 * MiB, **where)
        await one.create_volume("other", MiB, labels={"x": ""})
        await tenant.create_volume("t-a", MiB, labels={"x": ""})
        await one.schedule_snapshots("t-a", every="10s", keep=Retention(last=1))
        await tenant.schedule_snapshots(labels={"x": ""}, every="10s", keep=Retention(last=5))
        for number in range(6):
            await write(simulation, "t-a", 0, bytes([number]))
            await trio.sleep(10)

        snapshots = await one.list_snapshots()
        assert {one.volume for one in snapshots} == {"t-a"}
        assert sorted(one.tag.endswith("-tenant") for one in snapshots) == [False, True, True, True]
        (schedule,) = await tenant.list_schedules()
        assert "quota" in schedule.error.lower() and (await one.health()).state == "healthy"

        await one.remove_schedules("snapshots", "t-a")
        for snapshot in snapshots[1:]:
            await one.delete_snapshot(snapshot)
        await tenant.clone_snapshot(snapshots[0], "t-b")
        assert (await tenant.wait(await tenant.flatten_volume("t-b"))).finished
        assert ((await tenant.get_volume("t-b")).shared_bytes, await read(simulation, "t-b", 0, 1)) == (0, b"\0")
        await refused(VdiNotFound, tenant.flatten_volume("other"))

        await one.revoke_token("t")
        before = await one.list_snapshots()
        await write(simulation, "t-a", 0, b"more")
        await trio.sleep(70)
        assert await one.list_snapshots() == before

    on_cluster(scenario)


def test_a_revocation_reaches_a_request_that_waits():
    """A request that has passed its first check, and waits for the lock while its token expires, changes nothing."""

    async def scenario(simulation, one, two):
        await one.create_volume("a", MiB)
        caller = await with_token(simulation, "short", lifetime_s=5)
        await refused(NotPermitted, caller.create_token("longer"))

        async with trio.open_nursery() as nursery, simulation.nodes[0].sheep.control.sequencer.exclusive():
            nursery.start_soon(refused, NotPermitted, caller.rename_volume("a", "b"))
            nursery.start_soon(refused, NotPermitted, caller.create_token("x", lifetime_s=1))
            await trio.sleep(6)

        assert ([volume.name for volume in await one.list_volumes()], len(await one.list_tokens())) == (["a"], 1)
        await one.create_token("short")  # its name is free again

    on_cluster(scenario)


def test_a_node_that_missed_the_revocation():
    """A node that is cut off answers nothing by its old tokens, and refuses the request when it is back."""

    async def scenario(simulation, one, two):
        await one.create_volume("a", MiB)
        caller, done = await with_token(simulation, "leaked"), []
        simulation.isolate(2)
        await one.revoke_token("leaked")

        async def attempt(call):
            with suppress(SheepdogError):
                done.append(await call)

        async with trio.open_nursery() as nursery:
            for call in (caller.list_tokens(), caller.delete_volume("a"), caller.set_trash_retention(5)):
                nursery.start_soon(attempt, call)
            await trio.sleep(1)
            simulation.heal()
        await simulation.settled()

        assert (done, len(await one.list_volumes()), await one.trash_retention()) == ([], 1, 0)

    on_cluster(scenario)


def test_a_cluster_of_the_former_release():
    """What was in a scope before the upgrade stays the tenant's, except for backups."""

    async def scenario(simulation, one, two):
        for node in simulation.nodes:
            node.sheep.state.features = FeatureSet(KNOWN, KNOWN - {"tenants"})
        disk = await one.create_volume("t-a", 2 * MiB, labels={"old": ""})
        old, _ = await one.take_snapshot(disk, "old"), await back_up(simulation, "t-a")
        tenant = await with_token(simulation, "t", prefix="t-", quota_bytes=5 * MiB)
        await refused(QuotaExceeded, tenant.take_snapshot(disk, "new"))

        assert await tenant.set_labels(disk, remove="old") == {}
        await one.take_snapshot(disk, "later")
        await tenant.delete_snapshot(old)

        assert await tenant.held_bytes() == 2 * MiB

    on_cluster(scenario)


@pytest.mark.slow
def test_records_do_not_pile_up(monkeypatch):
    """The records of deleted snapshots go, and those of the others stay."""
    monkeypatch.setattr("sheepdog.daemon.control.management.holdings.AT_ONCE", 4)

    async def scenario(simulation, one, two):
        tenant = api(simulation, 2, Scope(prefix="t-"))
        await tenant.take_snapshot(await tenant.create_volume("t-a", MiB), "kept")
        for _ in range(20):
            await tenant.delete_snapshot(await tenant.take_snapshot("t-a", "s"))

        assert len(simulation.nodes[0].sheep.control.settings.of(TENANT_SNAPSHOT)) < 10
        assert await tenant.held_bytes() == 2 * MiB

    on_cluster(scenario)


def test_a_command_without_a_rule_is_refused():
    """A scope opens only the commands that the gate lists, whatever the client library checks."""

    async def scenario(simulation, one, two):
        control, scope = simulation.nodes[0].sheep.control, Scope(prefix="t-").pack()
        await one.create_volume("other", MiB)
        for command in ("snapshot", "recode", "move", "drain", "key", "host-secrets", "health", "hosts", "settings"):
            await refused(NotPermitted, control.channel.send(command, {"scope": scope, "subject": "token"}))
        for command in ("delete", "rollback", "rename", "resize", "flatten", "attach", "detach", "users"):
            await refused(VdiNotFound, control.channel.send(command, {"scope": scope, "name": b"other", "new": b"t-a"}))

    on_cluster(scenario)
