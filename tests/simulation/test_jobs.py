"""Every job keeps its outcome, can be followed through any node, and never ends the daemon."""

import logging
from dataclasses import replace

import pytest
import trio

from sheepdog.client.management import JobFailed, NotFound
from sheepdog.daemon.control.catalog.vdi_reclaim import Reclaimer
from sheepdog.daemon.control.jobs import programs, records
from sheepdog.daemon.state import SheepState
from sheepdog.errors import StoreFull
from sheepdog.model.ids import is_data
from sheepdog.model.jobs import STUCK_S
from sheepdog.model.settings import MOVING, Change
from sheepdog_module_moves.reshaping import Reshaping

from .guests import BLOCK, MiB
from .managing import api, read, stored_keys, write
from .operations import Refused, Site, run
from .outages import Scene

DATA = b"d" * BLOCK


async def cluster(simulation, hosts=3):
    await simulation.start(hosts)
    await simulation.format(copies=3, shift=20)
    await api(simulation, 0).create_volume("disk", 2 * MiB)
    await write(simulation, "disk", 0, DATA)
    return api(simulation, 1)


def hinder(monkeypatch, owner, name, error):
    """The method raises the error until the returned list is emptied."""
    method, errors = getattr(owner, name), [error]

    async def hindered(*arguments, **options):
        if errors:
            raise errors[0]
        return await method(*arguments, **options)

    monkeypatch.setattr(owner, name, hindered)
    return errors


@pytest.fixture
def expected_bugs(monkeypatch):
    """The simulation takes a logged exception for a finding."""
    monkeypatch.setattr(logging.getLogger("sheepdog.daemon.control.jobs.runner"), "disabled", True)


async def findings(one):
    await trio.sleep(2)
    return [(problem.severity, problem.text) for problem in (await one.health()).problems if problem.about == "job"]


@pytest.mark.slow
def test_outcome_outlasts_an_outage_for_a_day():
    """A client that asks late still learns how its job has ended."""

    async def scenario(simulation):
        one = await cluster(simulation)
        job = await one.wait(await one.move_volume("disk", redundancy="2:1"))
        await Scene(simulation).crash()
        await Scene(simulation).start(2, 1, 0)
        await simulation.settled()
        one = api(simulation, 2)

        assert [(found.id, found.state) for found in await one.list_jobs(finished=True)] == [(job.id, "done")]
        assert (await one.wait(job.id)).finished and await one.list_jobs() == []
        for node in simulation.nodes:
            node.clock.skew_s += records.KEPT_S
        await trio.sleep(70)
        with pytest.raises(NotFound):
            await one.get_job(job.id)

    run(scenario, setup="init")


def test_work_resumes_soon_after_an_outage(monkeypatch):
    """Also if the oldest member may lead only some seconds after the last change of the members."""
    errors = hinder(monkeypatch, Reclaimer, "reclaim", StoreFull("no room"))

    async def scenario(simulation):
        await (await cluster(simulation)).delete_volume("disk")
        await Scene(simulation).crash()
        errors.clear()
        until, serving = trio.current_time() + 30, SheepState.serving.fget
        monkeypatch.setattr(SheepState, "serving", property(lambda it: serving(it) and trio.current_time() > until))
        await Scene(simulation).start(0, 1, 2)
        await trio.sleep(40)

        assert not any(is_data(key.oid) for key in stored_keys(simulation))

    run(scenario, setup="init")


ENDS = {
    "operator has cancelled": lambda one, job: one.cancel_job(job),
    "another move has replaced": lambda one, job: one.move_volume("disk", redundancy="2"),
    "volume was deleted": lambda one, job: one.delete_volume("disk"),
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", ENDS)
def test_a_move_that_does_not_finish_is_no_success(monkeypatch, reason):
    """Also if the leader dies at that moment."""
    errors = hinder(monkeypatch, Reshaping, "step", StoreFull("no room"))

    async def scenario(simulation):
        one = await cluster(simulation, 4)
        job = await one.move_volume("disk", redundancy="2:1")
        await ENDS[reason](one, job)
        await simulation.kill(0)
        errors.clear()
        with pytest.raises(JobFailed, match=f"was cancelled: .*{reason}"):
            await one.wait(job)
        await trio.sleep(60)
        assert (await one.get_job(job.id)).state == "cancelled" and await one.list_jobs() == []

    run(scenario, setup="init")


@pytest.mark.parametrize("has_goal", [True, False])
def test_outcome_of_a_move_without_its_intent(monkeypatch, has_goal):
    """The outcome follows from the redundancy, however long the name is."""
    hinder(monkeypatch, Reshaping, "step", StoreFull("no room"))
    name = "v" * 250

    async def scenario(simulation):
        one, control = await cluster(simulation), simulation.nodes[0].sheep.control
        await one.create_volume(name, MiB)

        async def state_without_intent(job, record):
            running = control.jobs.records.change(job.id, record if has_goal else replace(record, goal=""))
            await control.settings.change([Change(MOVING, name.encode(), None), running])
            return (await one.get_job(job.id)).state

        job = await one.move_volume(name, redundancy="2")
        record = control.jobs.records.all[job.id]
        assert await state_without_intent(job, record) == "done"
        await one.move_volume(name, redundancy="2:1" if has_goal else "3")
        assert await state_without_intent(job, record) == "cancelled"

    run(scenario, setup="init")


def test_a_move_continues_after_a_rename_and_the_trash(monkeypatch):
    """The job belongs to the volume, not to its name."""
    errors = hinder(monkeypatch, Reshaping, "step", StoreFull("no room"))

    async def scenario(simulation):
        one = await cluster(simulation)
        await one.set_trash_retention(3600)
        job = await one.move_volume("disk", redundancy="2:1")
        await one.rename_volume("disk", "other")
        await one.delete_volume("other")
        await trio.sleep(5)
        await one.restore_volume(*await one.list_trash(), "back")
        errors.clear()

        assert (await one.wait(job)).state == "done" and await read(simulation, "back", 0, BLOCK) == DATA

    run(scenario, setup="init")


@pytest.mark.usefixtures("expected_bugs")
@pytest.mark.parametrize("kind", ["move", "deletion"])
def test_an_exception_fails_the_job_and_not_the_node(monkeypatch, kind):
    """Health reports it until a later attempt succeeds."""
    errors = hinder(monkeypatch, *((Reshaping, "step") if kind == "move" else (Reclaimer, "reclaim")), KeyError(7))

    async def scenario(simulation):
        one = await cluster(simulation)
        job = await (one.move_volume("disk", redundancy="2:1") if kind == "move" else one.delete_volume("disk"))
        with pytest.raises(JobFailed, match=r"has failed: internal error: KeyError\(7\)"):
            await one.wait(job)
        ((severity, text),) = await findings(one)
        assert severity and "KeyError(7)" in text and [found.state for found in await one.list_jobs()] == ["failed"]

        errors.clear()
        await trio.sleep(70)
        assert (await one.wait(job)).state == "done" and await findings(one) == []

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_job_that_waits_says_why_and_is_stuck_at_last(monkeypatch):
    """Health reports an obstacle that lasts."""
    hinder(monkeypatch, Reshaping, "step", StoreFull("no room"))

    async def scenario(simulation):
        one = await cluster(simulation)
        job = await one.flatten_volume("disk")
        await trio.sleep(10)
        now = await one.get_job(job)
        assert (now.state, now.reason, await findings(one)) == ("waiting", "no room", [])
        await trio.sleep(STUCK_S)
        assert await findings(one) == [(1, "the job 'flattening of disk' is stuck: no room")]

        assert (await one.cancel_job(job.id)).state == "cancelled"
        await trio.sleep(10)
        assert await findings(one) == []

    run(scenario, setup="init")


def test_a_drain_is_a_job():
    """The commands for jobs apply to it as to any other."""

    async def scenario(simulation):
        one, node = await cluster(simulation, 4), simulation.nodes[3]
        await one.drain_host(node.host)
        await one.cancel_job(f"drain-{node.address}")
        await simulation.settled()  # the node reports the drain until it has learned of that
        assert (await one.get_job(f"drain-{node.address}")).state == "cancelled"
        assert not (await one.node_states(node.host))[0].draining

        await one.drain_host(node.host)
        await one.wait(f"drain-{node.address}")
        assert (await one.node_states(node.host))[0].drained

    run(scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["resumed", "after a day"])
def test_a_cancelled_deletion_is_postponed(monkeypatch, how):
    """It frees nothing, also after an outage, until the operator resumes it or a day has passed."""
    errors = hinder(monkeypatch, Reclaimer, "reclaim", StoreFull("no room"))
    monkeypatch.setattr(records, "KEPT_S", 600)

    async def scenario(simulation):
        one = await cluster(simulation)
        job = await one.delete_volume("disk")
        assert (await one.cancel_job(job)).state == "cancelled"
        errors.clear()
        await Scene(simulation).crash()
        await Scene(simulation).start(0, 1, 2)
        await trio.sleep(200)
        one = api(simulation, 1)
        with pytest.raises(JobFailed, match=r"was cancelled: .*--resume"):
            await one.wait(job.id)
        assert [row.state for row in await one.list_jobs(finished=True)] == ["cancelled"]

        await (one.resume_job(job.id) if how == "resumed" else trio.sleep(600))

        assert (await one.wait(job.id)).state == "done" and await one.list_jobs(finished=True) == []
        for steer in (one.cancel_job, one.resume_job):
            with pytest.raises(NotFound):
                await steer("move-nothing")

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_cancelled_expiry_keeps_the_trash():
    """The operator can restore one expired volume, and the other goes when the expiry is resumed."""

    async def scenario(simulation):
        one = await cluster(simulation)
        await one.set_trash_retention(60)
        await one.create_volume("other", MiB)
        for name in ("disk", "other"):
            await one.delete_volume(name)
        assert (await one.cancel_job("trash-expiry")).state == "cancelled"
        await trio.sleep(200)
        kept = {entry.name: entry for entry in await one.list_trash()}
        await one.restore_volume(kept["disk"])
        assert kept.keys() == {"disk", "other"} and await read(simulation, "disk", 0, BLOCK) == DATA

        await api(simulation, 2).resume_job("trash-expiry")
        await trio.sleep(30)

        assert await one.list_trash() == []

    run(scenario, setup="init")


def test_jobs_of_programs():
    """One ends, one is cancelled, one falls silent, and the node of one dies. Only the first is a success."""

    async def scenario(simulation):
        one, site = await cluster(simulation), Site(simulation)

        def report(number, via=0, **fields):
            return site.ask("job", via, id=number, what=f"backup {number}", who="me", unit="bytes", **fields)

        for number in "abcd":
            await report(number, 2 if number == "d" else 0, done=1, total=2)
        jobs = {job.id: job for job in await one.list_jobs()}
        await report("a", ended=True, outcome="done")
        await one.cancel_job("b")
        assert await report("b") == {"cancelled": True}
        await report("b", ended=True, outcome="cancelled", reason="as asked")
        await simulation.kill(2)

        assert (await one.wait(jobs["a"])).done == 2
        for number, reason in (("b", "as asked"), ("c", programs.SILENT), ("d", "no record of its end")):
            with pytest.raises(JobFailed, match=reason):
                await one.wait(jobs[number])
        assert await findings(one) == [(0, f"the job 'backup c' has failed: {programs.SILENT}")]
        await one.cancel_job("c")
        assert await findings(one) == []

    run(scenario, setup="init")


def test_the_programs_of_a_volume():
    """The volumes that a program names decide, and not its description."""

    async def scenario(simulation):
        one, site = await cluster(simulation), Site(simulation)
        await one.create_volume("web", 1 << 20)
        await site.ask("job", 1, id="a", what="backup of 3 volumes", volumes=["db", "web", "mail"])
        await site.ask("job", 1, id="b", what="export of db to web", volumes=["db"])
        await site.ask("job", 2, id="c", what="export of web to stdout")

        assert [job.id for job in (await one.volume_details("web")).jobs] == ["a"]
        with pytest.raises(Refused, match="names of a job's volumes"):
            await site.ask("job", 0, id="d", volumes=[""] * 10_000)

    run(scenario, setup="init")


def test_programs_cannot_fill_the_memory_or_forge_an_outcome(monkeypatch):
    """Their reports are limited, and cannot name a job of the cluster."""
    monkeypatch.setattr(records, "KEPT_MAX", 3)
    monkeypatch.setattr(programs, "JOBS_MAX", 2)

    async def scenario(simulation):
        one, site = await cluster(simulation), Site(simulation)
        for number in ("move-1", *"abcde"):
            await site.ask("job", 0, id=number, ended=True, outcome="done")
        await trio.sleep(2)
        assert [job.id for job in await one.list_jobs(finished=True)] == ["e", "d", "c"]
        with pytest.raises(Refused, match="2 jobs, which is the limit"):
            for number in "xyz":
                await site.ask("job", 0, id=number)

    run(scenario, setup="init")


def test_a_scheduled_command_is_cancelled_through_another_node():
    """That run is skipped, and does not count as a failure of the schedule."""

    async def scenario(simulation):
        one, ended = await cluster(simulation), []

        async def run_dog(words):
            try:
                await trio.sleep_forever()
            finally:
                ended.append(words)

        simulation.nodes[0].sheep.control.modules.loaded["schedules"]._run_dog = run_dog
        await one.schedule_command("nightly", "backup run disk /backups", every="hourly")
        for node in simulation.nodes:
            node.clock.skew_s += 3600
        await trio.sleep(10)
        (job,) = await one.list_jobs()
        await one.cancel_job(job)
        await trio.sleep(20)

        assert len(ended) == 1 and (await one.get_job(job.id)).state == "cancelled"
        assert await one.list_jobs() == [] and (await one.health()).state == "healthy"

    run(scenario, setup="init")
