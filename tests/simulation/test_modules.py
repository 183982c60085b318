"""Modules add to the cluster through one hook, and a node never silently ignores one that it lacks."""

import logging
import runpy
from importlib.resources import files

import pytest
import trio

from sheepdog.client.management import (
    JobFailed,
    NotPermitted,
    QuotaExceeded,
    Scope,
    SheepTooOld,
    VdiExists,
    VdiNotFound,
)
from sheepdog.errors import ConfigError, InvalidParameters, RequestError
from sheepdog.model.schedule import Schedule
from sheepdog.modules import Change, Charge, Kind, TenantUsage, TextFormat, Trashed, Work, pack_numbers, subjects
from sheepdog.plugins import installed_modules
from sheepdog.wire import commands

from .guests import BLOCK, MiB
from .managing import api, read, refused, with_token, write
from .operations import run
from .outages import Scene

SAMPLE = runpy.run_path(str(files("sheepdog_cli") / "plugin_projects/module/src/sheepdog_module_sample/__init__.py"))
Later = SAMPLE["Later"]
HOURLY = Schedule("hourly").pack()


async def restart_with(simulation, number, modules):
    await simulation.kill(number)
    simulation.nodes[number].modules = modules
    await simulation.restart(number)
    await simulation.settled()


async def cluster(simulation, modules):
    await simulation.start(3)
    await simulation.format(copies=3, shift=20)
    for number in range(3):
        await restart_with(simulation, number, modules)
    await api(simulation, 0).create_volume("disk", MiB)
    return api(simulation, 1)


async def findings(one):
    await trio.sleep(2)
    return [(found.severity, found.text) for found in (await one.health()).problems if found.about == "module"]


def test_the_sample_module():
    """Its row outlasts an outage, its job runs when it is due, and its finding is shown once for three nodes."""

    async def scenario(simulation):
        one = await cluster(simulation, {"sample": SAMPLE["sheepdog_module"]})
        job = (await one.send_command(Later(volume="disk", tag="later", seconds=100)))["job"]
        assert await findings(one) == [(0, "snapshots that are planned: 1")]
        await Scene(simulation).crash()
        await Scene(simulation).start(2, 1, 0)
        await trio.sleep(100)
        one = api(simulation, 2)

        assert (await one.wait(job)).state == "done"
        assert [found.tag for found in await one.list_snapshots("disk")] == ["later"] and await findings(one) == []
        with pytest.raises(InvalidParameters, match="field 'seconds'"):
            await one.send_command(Later(seconds=-1))
        channel = simulation.nodes[0].sheep.control.channel
        with pytest.raises(NotPermitted):
            await channel.send(Later.do, {"volume": "disk", "tag": "t", "scope": Scope(prefix="d").pack()})
        with pytest.raises(InvalidParameters, match="its own command"):
            await one.send_command(commands.Set(changes=[["module:sample", b"wishes/x", "{}", None]]))

    run(scenario, setup="init")


def test_a_job_that_is_not_due_yet():
    """A client can follow, await and cancel it at once. It does not start early, and the cluster stays healthy."""

    async def scenario(simulation):
        one = await cluster(simulation, {"sample": SAMPLE["sheepdog_module"]})
        began = trio.current_time()
        job = (await one.send_command(Later(volume="disk", tag="soon", seconds=10)))["job"]
        other = (await one.send_command(Later(volume="disk", tag="never", seconds=3600)))["job"]
        now = await one.get_job(job)
        assert (now.state, now.reason) == ("waiting", "it is not due yet")

        assert (await one.wait(job)).state == "done" and 9 < trio.current_time() - began < 15
        assert not any(found.severity for found in (await one.health()).problems)
        await one.cancel_job(other)
        with pytest.raises(JobFailed, match="was cancelled"):
            await one.wait(other)
        assert [found.tag for found in await one.list_snapshots("disk")] == ["soon"]

    run(scenario, setup="init")


def test_tables_in_a_format_of_their_own():
    """Two tables of a module keep their rows apart, and only an essential one grows when the settings are full."""
    heard = []

    def load(context):
        numbers = TextFormat(str, lambda text: int(text) if text.isdigit() else None)
        plain, essential = context.table("plain", numbers), context.table("essential", numbers, essential=True)
        plain.follow(heard.append)
        return plain, essential

    async def scenario(simulation):
        await cluster(simulation, {"counts": load})
        controls = [node.sheep.control for node in simulation.nodes]
        settings, (plain, essential) = controls[0].settings, controls[0].modules.loaded["counts"]
        heard.clear()
        await settings.change([plain.change(b"\xff", 1), plain.change(b"bad", "x"), essential.change(b"other", 2)])
        assert plain.items() == [(b"\xff", 1)] and set(heard) == set(plain.rows) == {b"\xff", b"bad"}
        assert settings.text("module:counts", b"essential/other") == "2"

        for control in controls:
            control.settings.bytes_max = settings.size_bytes
        await settings.change([essential.change(b"other", 20)])
        with pytest.raises(InvalidParameters, match="are limited"):
            await settings.change([plain.change(b"\xff", 10)])
        assert (essential.get(b"other"), plain.get(b"\xff")) == (20, 1)

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_node_without_the_modules():
    """It serves guests, refuses what a module would have to act on, and health names what it lacks."""

    async def scenario(simulation):
        one = await cluster(simulation, installed_modules() | {"sample": SAMPLE["sheepdog_module"]})
        await one.set_trash_retention(3600)
        await one.send_command(Later(volume="disk", tag="later", seconds=3600))
        await restart_with(simulation, 0, {})
        bare, name = api(simulation, 0), simulation.nodes[0].address
        await write(simulation, "disk", 0, b"d" * BLOCK)

        for call, module in (
            (lambda: bare.delete_volume("disk"), "trash"),
            (lambda: bare.flatten_volume("disk"), "moves"),
            (lambda: bare.node_states(), "hosts"),
            (lambda: bare.send_command(commands.Set(changes=[["schedule", b"disk", HOURLY, None]])), "schedules"),
        ):
            with pytest.raises((RequestError, InvalidParameters), match=f"pip install sheepdog-module-{module}"):
                await call()
        with pytest.raises(SheepTooOld):
            await bare.send_command(Later(volume="disk", tag="t"))
        assert await read(simulation, "disk", 0, BLOCK) == b"d" * BLOCK
        assert [text for severity, text in await findings(one) if severity] == [
            f"the cluster uses the module {module}, which {name} lacks" for module in ("sample", "trash")
        ]

    run(scenario, setup="init")


def test_the_trash_on_a_node_without_the_module():
    """The node hides the volumes in the trash, counts them against a quota, and keeps their names from other tenants.

    It deletes none of them, and does not answer a tenant as if the trash were empty.
    """

    async def scenario(simulation):
        one, scope = await cluster(simulation, installed_modules()), Scope(labels={"team": "t"}, quota_bytes=3 * MiB)
        await one.set_trash_retention(3600)
        gone = await api(simulation, 1, scope).create_volume("gone", 2 * MiB)
        await one.delete_volume(gone)
        await restart_with(simulation, 0, {})
        tenant = api(simulation, 0, scope)

        assert (await api(simulation, 0).list_snapshots(), await tenant.held_bytes()) == ([], 2 * MiB)
        await refused(QuotaExceeded, tenant.create_volume("large", 2 * MiB))
        await refused(VdiExists, api(simulation, 0, Scope(labels={"team": "u"})).create_volume("gone", MiB))
        await tenant.create_volume("small", MiB)
        for call in (tenant.list_trash, lambda: tenant.purge_volume(gone)):
            with pytest.raises((RequestError, InvalidParameters), match="pip install sheepdog-module-trash"):
                await call()
        assert (await api(simulation, 1, scope).restore_volume(gone)).labels == {"team": "t"}

    run(scenario, setup="init")


class Archive(commands.OfVolume):
    do = "archive-volume"


def archive_module(context):
    """A third party's module that retains volumes under names of its own, and serves tenants."""
    volumes = context.table("volumes", TextFormat(Trashed.pack, Trashed.unpack))
    notes = context.table("notes", TextFormat(str, str))

    async def check(lock, scope, command):
        await context.tenants.lookup(lock, scope, command.name)

    async def archive(command):
        async with context.lock() as lock:
            vid, header = (await context.catalog.lookup(lock, command.name)).found()
            identity = context.tables.text(subjects.IDENTITY, command.name)
            key, record = identity.encode(), Trashed(identity, command.name.decode(), header.vdi_size, 1, 1, vid)
            found_by = Change(subjects.RENAMED, b".archive-" + key, pack_numbers([vid]))
            await context.tables.change([volumes.change(key, record), notes.change(command.name, "note"), found_by])
            await context.catalog.retire(lock, vid, command.name, found_by.name, 1)
        return {}

    async def usage(scope, names):
        return TenantUsage(jobs=sum(scope.allows_name(key.decode()) for key in notes.rows))

    context.add_command(Archive, archive)
    context.catalog.add_retained(volumes, b".archive-", lambda identity, subject: None)
    context.tenants.allow(Archive, check, Charge.ALL)
    context.tenants.show(notes, lambda scope, key: scope.allows_name(key.decode()))
    context.tenants.add_usage(usage)


def test_a_third_party_retains_volumes_and_serves_tenants():
    """Its volumes are hidden and counted as those in the trash are. A tenant reaches only what the module opens."""

    async def scenario(simulation):
        one = await cluster(simulation, {"archive": archive_module})
        tenant = await with_token(simulation, "t", prefix="t-", quota_bytes=3 * MiB)
        await tenant.create_volume("t-a", 2 * MiB)
        await refused(VdiNotFound, tenant.send_command(Archive(name=b"disk")))
        await tenant.send_command(Archive(name=b"t-a"))
        await one.send_command(Archive(name=b"disk"))
        rows = (await tenant.send_command(commands.Settings(subject="module:archive")))["settings"]
        share = (await tenant.send_command(commands.Share()))["share"]

        assert (await one.list_volumes(), await one.list_snapshots(), await tenant.held_bytes()) == ([], [], 2 * MiB)
        assert ([name for name, _, _ in rows], share["volumes"][0], share["jobs"][0]) == ([b"notes/t-a"], 1, 1)

    run(scenario, setup="init")


def test_the_jobs_of_a_volume():
    """The details of a volume list a job of any kind that is ``of_volumes``, and only that volume's tenant sees it."""

    class Checks(Kind):
        name, at_once, of_volumes = "check", 0, True

        def wanted(self):
            return [Work("check-1", "a check", volume=b"disk")]

    async def scenario(simulation):
        one = await cluster(simulation, {"checks": lambda context: context.jobs.add(Checks())})
        await one.create_volume("other", MiB)

        for name, expected in (("disk", ["check-1"]), ("other", [])):
            assert [job.id for job in (await one.volume_details(name)).jobs] == expected
            answer = await api(simulation, 2, Scope(prefix=name)).send_command(commands.Jobs(outcomes=True))
            assert [job["id"] for job in answer["jobs"]] == expected

    run(scenario, setup="init")


def test_a_classic_cluster_needs_no_module():
    """Volumes come and go, and the cluster is healthy."""

    async def scenario(simulation):
        one = await cluster(simulation, {})
        await write(simulation, "disk", 0, b"d" * BLOCK)
        await one.clone_snapshot(await one.take_snapshot("disk", "base"), "clone")
        await one.wait(await one.delete_volume("disk"))

        assert await read(simulation, "clone", 0, BLOCK) == b"d" * BLOCK
        assert [found for found in (await one.health()).problems if found.severity] == []

    run(scenario)


def test_a_faulty_module_ends_no_node(monkeypatch):
    """Its exceptions are logged, and health shows that it cannot report. Only one that cannot start stops the start."""
    for name in ("sheepdog.daemon.control.jobs.runner", "sheepdog.toolkit.settings_view"):
        monkeypatch.setattr(logging.getLogger(name), "disabled", True)

    def faulty(context):
        async def task():
            raise ValueError

        context.tables.follow("labels", lambda _: context.spawn(task) or 1 / 0)
        context.add_findings(lambda: 1 / 0)
        context.add_facts(task)

    async def scenario(simulation):
        one = await cluster(simulation, {"faulty": faulty})
        await one.set_labels("disk", {"a": "b"})

        assert (await one.get_volume("disk")).labels == {"a": "b"} and len(await findings(one)) == 3
        with pytest.raises(ConfigError, match="the module broken cannot start: ZeroDivisionError"):
            await restart_with(simulation, 0, {"broken": lambda _: 1 / 0})

    run(scenario, setup="init")
