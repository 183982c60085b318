"""A name is only a name: it takes over no export, no schedule and no volume of S3."""

import trio

from sheepdog.api import HttpUser, read_http_users
from sheepdog.client.management import InvalidParameters, NotPermitted, Scope, VdiExists, VdiNotFound
from sheepdog.model.http_users import VOLUME_BYTES, VOLUME_NAME, pack_users
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX
from sheepdog.model.settings import FORMER, RENAMED
from sheepdog_frontend_nbd.exports import open_requested

from .managing import MiB, api, on_cluster, refused, with_token, write


async def findings(operator, about):
    await trio.sleep(2)  # a health report is reused for a second
    return [(one.severity, one.text) for one in (await operator.health()).problems if one.about == about]


async def as_in_release_1_3(monkeypatch, call):
    """Awaits a tenant's call without the rules for names."""
    with monkeypatch.context() as patch:
        patch.setattr("sheepdog.daemon.control.management.terms.Terms.check_new_name", lambda *_, **__: None)
        return await call


def test_names_that_a_tenant_cannot_take():
    """Each way to a name refuses those with another meaning. Ordinary names and the operator's prefix are free."""

    async def scenario(simulation, one, two):
        tenant = await with_token(simulation, "t", labels={"team": "t"})
        await one.set_trash_retention(3600)
        own, gone = [await tenant.create_volume(name, MiB) for name in ("own", "gone")]
        snapshot = await tenant.take_snapshot(own, "s")
        await tenant.delete_volume(gone)
        await one.create_volume("x+reconnect", MiB)
        await one.delete_volume(await one.create_volume("trashed", MiB))

        for error, names in (
            (InvalidParameters, ["y+reconnect", "y@s", "y*", "--label a", "s3/b", "s3", VOLUME_NAME, "A" * 22, "a\nb"]),
            (VdiExists, ["x", "trashed"]),
        ):
            for name in names:
                await refused(
                    error, tenant.create_volume(name, MiB), tenant.clone_snapshot(snapshot, name),
                    tenant.rename_volume(own, name), tenant.restore_volume(gone, name),
                )  # fmt: skip
        await refused(InvalidParameters, *(tenant.take_snapshot(own, tag) for tag in ("s+reconnect", "a\nb")))
        for name in ("c++ ü:1", "pvc-0b7c5a0e-3f0e-4c0b-9d55-0e5f1f6b2a11", "vm-100-disk-0"):
            await tenant.create_volume(name, MiB)
        await (await with_token(simulation, "p", prefix="p@x/")).create_volume("p@x/disk", MiB)

    on_cluster(scenario)


def test_a_volume_that_is_called_like_a_schedule():
    """Its deletion, its renames and the trash neither remove nor move the schedule for a pattern."""

    async def scenario(simulation, one, two):
        await one.set_trash_retention(3600)
        await one.schedule_snapshots("*", every="year")
        volume = await one.create_volume("*", MiB)
        for call in (
            one.rename_volume(volume, "x"), one.rename_volume(volume, "*"), one.delete_volume(volume),
            one.restore_volume(volume), one.delete_volume(volume), one.restore_volume(volume, "y"),
            one.rename_volume(volume, "*"), one.delete_volume(volume, permanent=True),
        ):  # fmt: skip
            await call
            assert [(its.name, its.every) for its in await two.list_schedules()] == [("*", "yearly")]

    on_cluster(scenario)


def test_an_old_collision(monkeypatch):
    """The volume keeps working, health reports it, and a rename gives the export name back."""

    async def scenario(simulation, one, two):
        async def exported(name):
            volume, _ = await open_requested(simulation.nodes[0].sheep.volumes, name, read_only=True, user="")
            await volume.aclose()
            return volume.info.name

        tenant = await with_token(simulation, "t", labels={"team": "t"})
        await one.create_volume("ledger", MiB)
        old = await as_in_release_1_3(monkeypatch, tenant.create_volume("ledger+reconnect", MiB))
        assert await tenant.create_volume(old.name, MiB) == old
        await tenant.delete_snapshot(await tenant.take_snapshot(old, "s"))
        assert await exported(old.name) == old.name
        ((severity, text),) = await findings(two, "collision")
        assert severity == 1 and "ledger+reconnect is also an export name of ledger" in text

        await tenant.rename_volume(old, "other")

        assert (await exported(old.name), await findings(two, "collision")) == ("ledger", [])

    on_cluster(scenario)


def test_s3_and_tenants_keep_their_own_volumes(monkeypatch):
    """S3 adopts no volume of a user, and a prefix that covers the volumes of S3 does not give them to its tenant."""

    async def scenario(simulation, one, two):
        sheep, users = simulation.nodes[0].sheep, [HttpUser("mallory", "KEY", "a long secret")]
        labelled = await with_token(simulation, "l", labels={"team": "l"})
        old = await as_in_release_1_3(monkeypatch, labelled.create_volume(VOLUME_NAME, VOLUME_BYTES))
        await write(simulation, VOLUME_NAME, 0, pack_users(users))
        assert (await read_http_users(sheep.volumes), len(await findings(two, "collision"))) == ((), 1)
        await one.rename_volume(old, "moved")
        assert await read_http_users(sheep.volumes) == ()

        await one.create_volume("big", 1 << 45, hyper=True)
        await refused(InvalidParameters, sheep.hypervolumes.open("big"), sheep.hypervolumes.delete("big"))
        await one.create_volume(VOLUME_NAME, VOLUME_BYTES)
        await sheep.hypervolumes.create("home")
        tenant = await with_token(simulation, "h", prefix="h")
        assert await tenant.list_volumes() == []
        for name in (VOLUME_NAME, "home"):
            await refused(VdiNotFound, tenant.get_volume(name))
            for command in ("delete", "attach", "rename"):
                fields = {"scope": Scope("h").pack(), "name": name.encode(), "new": b"h2", "host": "192.0.2.1"}
                await refused(VdiNotFound, sheep.control.channel.send(command, fields))
        await refused(NotPermitted, tenant.create_volume("h1", HYPERVOLUME_BYTES_MAX, hyper=True))

    on_cluster(scenario)


def test_renames_leave_few_rows(monkeypatch):
    """A tenant's volume keeps only some former names, and the rows of a renamed volume go after its deletion."""
    monkeypatch.setattr("sheepdog.daemon.control.management.terms.FORMER_NAMES_MAX", 3)
    monkeypatch.setattr("sheepdog.daemon.control.management.holdings.AT_ONCE", 1)

    async def scenario(simulation, one, two):
        tenant, settings = api(simulation, 2, Scope("t-")), simulation.nodes[0].sheep.control.settings
        volume = await tenant.create_volume("t-0", MiB)
        for number in range(1, 6):
            await tenant.rename_volume(volume, f"t-{number}")
        assert sorted(settings.of(FORMER)) == [b"t-2", b"t-3", b"t-4"]

        await tenant.delete_volume(volume)
        await tenant.create_volume("t-new", MiB)

        assert not settings.of(RENAMED)

    on_cluster(scenario)


def test_half_a_character():
    """The management API refuses it in every text, before anything is sent."""

    async def scenario(simulation, one, two):
        disk = await one.create_volume("a", MiB)
        for text in ("\ud800", "\udc80"):
            await refused(
                InvalidParameters, one.create_volume("b", MiB, passphrase=text), one.get_job(text),
                one.nvme_target(disk, address=text), one.node_states(text), one.set_labels(disk, {text: ""}),
            )  # fmt: skip

    on_cluster(scenario)
