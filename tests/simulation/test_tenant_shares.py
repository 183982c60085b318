"""A token's share, the operator's reserve, and the restrictions that follow a volume's data."""

from contextlib import suppress

import pytest
import trio

from sheepdog.client.management import InvalidParameters, NotPermitted, QuotaExceeded, Rate, Scope, Share
from sheepdog.model import shares
from sheepdog.model.settings import ID_USE, REPOSITORY, Change

from .managing import MiB, api, on_cluster, refused, with_token, write

LONG = {f"{key:02}": "x" * 90 for key in range(32)}


async def findings(operator):
    await trio.sleep(2)  # a health report is reused for a second
    return {(one.about, one.severity): one.text for one in (await operator.health()).problems}


def test_volumes_snapshots_and_ids():
    """The trash counts, a deletion frees all but the ids, every node refuses alike, and health gives notice."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-", share={"volumes": 2, "snapshots": 1, "ids": 6})
        elsewhere = api(simulation, 1, Scope("t-"))  # as a schedule calls
        await one.set_trash_retention(3600)
        await one.take_snapshot(await one.create_volume("t-gift", MiB), "operator")
        first, second = await tenant.create_volume("t-1", MiB), await elsewhere.create_volume("t-2", MiB)
        snapshot = await elsewhere.take_snapshot(first, "s")
        await tenant.delete_volume(second)
        for who in (tenant, elsewhere):
            await refused(
                QuotaExceeded, who.create_volume("t-3", 1), who.clone_snapshot(snapshot, "t-3"),
                who.take_snapshot(first, "t"),
            )  # fmt: skip
        assert "the token t uses" in (await findings(two))["share", 0]

        await tenant.restore_volume(second)
        await tenant.delete_volume(second, permanent=True)
        await tenant.create_volume("t-3", 1)
        await tenant.roll_back(snapshot)
        await refused(QuotaExceeded, tenant.roll_back(snapshot))
        share = await tenant.get_share()
        assert (share["volumes"], share["ids"], await one.get_share()) == (Share(2, 2), Share(6, 6), {})
        await refused(
            InvalidParameters,
            one.create_token("x", share={"volumes": 1}),
            one.create_token("x", prefix="x", share={"cows": 1}),
        )

    on_cluster(scenario)


def test_jobs():
    """A tenant runs only so many flattenings at once, and may repeat the call for one that runs."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-", share={"jobs": 1})
        await tenant.create_volume("t-a", MiB)
        await write(simulation, "t-a", 0, b"x")
        snapshot = await tenant.take_snapshot("t-a", "s")
        first, second = [await tenant.clone_snapshot(snapshot, name) for name in ("t-1", "t-2")]
        kind = simulation.nodes[0].sheep.control.jobs.kinds["reshaping"]
        kind.wanted = list  # the leader starts nothing

        job = await tenant.flatten_volume(first)
        assert (await tenant.flatten_volume(first)).id == job.id
        await refused(QuotaExceeded, tenant.flatten_volume(second))
        await tenant.cancel_flatten(first)
        await tenant.flatten_volume(second)

    on_cluster(scenario)


@pytest.mark.parametrize("share", [{"bytes": 1000}, {"rows": 6}], ids=["bytes", "rows"])
def test_settings(share):
    """Every kind of setting counts, and a tenant without room can still detach and delete."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-", share=share)
        await one.set_trash_retention(3600)
        disk = await tenant.create_volume("t-a", MiB, labels={"own": ""})
        await tenant.attach(disk, "192.0.2.1", shared=True)
        await one.set_labels(disk, dict(list(LONG.items())[:10]))

        await refused(
            QuotaExceeded, tenant.set_limits(disk, iops=5), tenant.schedule_snapshots("t-*", every="year"),
            tenant.rename_volume(disk, "t-b"), tenant.take_snapshot(disk, "s"), tenant.create_volume("t-c", 1),
        )  # fmt: skip
        await tenant.detach(disk, None)
        await tenant.delete_volume(disk)
        await tenant.purge_volume(disk)
        await tenant.create_volume("t-c", 1)

    on_cluster(scenario)


def test_a_large_tenant_keeps_what_it_has(monkeypatch):
    """A scope that was above a default before it had a share may grow to twice its size."""
    monkeypatch.setitem(shares.DEFAULTS, "volumes", 1)

    async def scenario(simulation, one, two):
        for name in ("t-1", "t-2"):
            await api(simulation, 0, Scope("t-")).create_volume(name, MiB)
        tenant = await with_token(simulation, "t", prefix="t-")

        for name in ("t-3", "t-4"):
            await tenant.create_volume(name, MiB)
        await refused(QuotaExceeded, tenant.create_volume("t-5", MiB))

    on_cluster(scenario)


def test_the_end_of_the_ids_is_foreseen(monkeypatch):
    """Health names the days that are left from a year before, on any node, and stops when the rate has fallen."""
    monkeypatch.setattr("sheepdog.daemon.control.management.id_use.TENANTS_IDS_MAX", 150)

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-", share={"ids": 100})
        disk, tags = await tenant.create_volume("t-1", MiB), iter(range(100))

        async def week(snapshots):
            await simulation.nodes[0].sheep.control.id_use.look()
            for _ in range(snapshots):
                await tenant.take_snapshot(disk.name, f"s{next(tags)}")
            for node in simulation.nodes:
                node.clock.skew_s += 7 * 86_400
            return await findings(two)

        assert not await week(1)  # 686 days are left
        assert await week(4) == {
            ("share", 0): "the token t uses 6 of its 100 volume ids; at the present rate, they run out in 263 days",
            ("metadata", 1): "the cluster has used 6 of the 150 volume ids that are open to tenants; at the present "
            "rate, they run out in 252 days",
        }
        await week(0)
        assert not await week(0)
        await one.revoke_token("t")
        await week(0)
        assert not simulation.nodes[1].sheep.control.settings.of(ID_USE)

    on_cluster(scenario)


@pytest.mark.slow
def test_the_reserve(monkeypatch):
    """With full settings, health warns, a small tenant continues, and the operator can fence, revoke and delete."""
    monkeypatch.setattr("sheepdog.daemon.control.metadata.settings.TOTAL_BYTES_MAX", 128 << 10)

    async def scenario(simulation, one, two):
        large, small = [await with_token(simulation, name, prefix=name) for name in ("large", "small")]
        await one.set_trash_retention(3600)
        disk, channel = await large.create_volume("large", MiB, labels=LONG), simulation.nodes[0].sheep.control.channel
        for length in (4000, 100, 1):
            with suppress(InvalidParameters):
                for number in range(100):
                    change = Change(REPOSITORY, b"%d-%d" % (length, number), "x" * length)
                    await channel.send("set", {"changes": [list(change)]})
        assert "the settings of the cluster take" in (await findings(two))["metadata", 1]

        await refused(InvalidParameters, one.create_volume("more", MiB), one.set_limits(disk, iops=5))
        await refused(QuotaExceeded, large.create_volume("large-2", MiB))
        await small.attach(await small.create_volume("small", MiB), "192.0.2.1")
        await one.attach(disk, "192.0.2.2")
        await one.detach(disk, None)
        await one.create_token("new")
        await one.revoke_token("large")
        await one.delete_volume(disk)
        assert [entry.name for entry in await two.list_trash()] == ["large"]

    on_cluster(scenario)


@pytest.mark.parametrize("deleter", ["tenant", "operator"])
def test_restrictions_outlast_their_volume(deleter):
    """The snapshots of a deleted volume keep the operator's limit and cache mode for clones and rollbacks."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-")
        disk = await tenant.create_volume("t-a", MiB, write_back=True)
        snapshot = await tenant.take_snapshot(disk, "s")
        await one.set_limits(disk, iops=100)
        await one.set_write_back(disk, False)
        early = await tenant.clone_snapshot(snapshot, "t-early")

        await (tenant if deleter == "tenant" else one).delete_volume(disk)
        late = await tenant.clone_snapshot(snapshot, "t-late")
        successor = await tenant.create_volume("t-a", MiB, write_back=True)
        await tenant.roll_back(snapshot)

        for volume in (early, late, successor):
            now = await tenant.get_volume(volume)
            assert (now.limits, now.write_back) == (Rate(100), False)
            await refused(NotPermitted, tenant.set_limits(volume, iops=0), tenant.set_write_back(volume, True))

    on_cluster(scenario)


def test_snapshots_count_while_their_volume_is_in_the_trash():
    """They have no labels then. Otherwise the tenant could fill its quota, and exceed it by a restore."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", labels={"team": "t"}, quota_bytes=2 * MiB)
        await one.set_trash_retention(3600)
        disk = await tenant.create_volume("a", MiB)
        await tenant.take_snapshot(disk, "s")

        await one.delete_volume(disk)

        await refused(QuotaExceeded, tenant.create_volume("b", MiB))

    on_cluster(scenario)


def test_a_lifted_limit_stays_lifted():
    """A volume that is back from the trash decides about the clones of its snapshots again."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", prefix="t-")
        await one.set_trash_retention(3600)
        disk = await tenant.create_volume("t-a", MiB)
        snapshot = await tenant.take_snapshot(disk, "s")
        await one.set_limits(disk, iops=100)
        await tenant.delete_volume(disk)
        await tenant.restore_volume(disk)

        await one.set_limits(disk, iops=0)

        assert not (await tenant.clone_snapshot(snapshot, "t-b")).limits

    on_cluster(scenario)
