"""What the pages show and do, for a browser without script."""

from dataclasses import replace

import anyio
import pytest

from sheepdog.api import (
    AbsentNode,
    Attachments,
    ClusterState,
    DiskUse,
    JobState,
    MemberState,
    Problem,
    RecoveryProgress,
    VolumeSpace,
)
from sheepdog.testing.fakes.orders import MemoryOrders, MemoryOverview
from sheepdog_frontend_web import watch, works

from .conftest import Browser

pytestmark = pytest.mark.anyio
GiB = 1 << 30
ODD = 'a "<b onclick=x>" & \' \u202e\udcff /.. %41?#+'


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """A page waits for its list and for its order. On a busy machine it would otherwise come without them."""
    monkeypatch.setattr(watch, "PATIENCE_S", 60)
    monkeypatch.setattr(works, "PATIENCE_S", 60)


def cluster(**fields):
    """A cluster with one host that is well and one that is not."""
    members = (
        MemberState(
            "10.0.0.1:7000", 1, answers=True, serving=True, version="1",
            disks=(DiskUse("/srv/sheep/obj", 100 * GiB, 5 * GiB),),
            recovery=RecoveryProgress(active=True, finished=30, total=120),
        ),
        MemberState("10.0.0.2:7000", 2),
    )  # fmt: skip
    problems = (Problem(1, "silent", "10.0.0.2:7000 does not answer", "look at the host"),)
    values = {
        "epoch": 7,
        "serving": True,
        "health": "degraded",
        "copies": "2",
        "members": members,
        "problems": problems,
    }
    return MemoryOverview(ClusterState(**(values | fields)))


async def test_overview(site, volumes):
    """Health in words, hosts with their disks, recovery, and the volumes with their snapshots."""
    volumes.create("web01", 20 * GiB)
    volumes.snapshot("web01", "daily")
    volumes.clone("web01", "daily", "twin")
    jobs = (JobState("import of a<b> to x", "me@host", 1.0, "bytes", 3, 10), JobState("copy", "me", 2.0, "bytes", 3, 0))
    async with site(token=False, overview=cluster(freeing=2, freed=(1, 4), jobs=jobs)) as browser:
        page = await browser.get("/")

    assert page.status == 200
    for words in (
        "The cluster is degraded.", "epoch 7", "10.0.0.2:7000 does not answer", "look at the host",
        "5.0 GB free of 100 GB",
        "Almost full", "30 of 120", "2 volumes, 1 snapshot", "web01", "daily", "from web01, snapshot daily",
        "Freeing the space of 2 deleted volumes 25 %", "import of a<b> to x 30 %", "copy", "read-only",
    ):  # fmt: skip
        assert words in page.text, words
    assert "Log in" not in page.text


async def test_disks_name_their_drives(site):
    """A working and a failed disk show what to look for in the host, as text."""
    disks = (DiskUse("/d1", GiB, GiB, "", "/dev/sdb, <b>X1, serial A7"), DiskUse("/d2", 0, 0, "I/O error", "/dev/sdc"))
    members = (MemberState("10.0.0.1:7000", 1, answers=True, serving=True, version="1", disks=disks),)
    async with site(token=False, overview=cluster(members=members)) as browser:
        text = (await browser.get("/")).text

    assert "/dev/sdb, <b>X1, serial A7" in text and "was /dev/sdc" in text


async def test_absent_hosts(site):
    """A host that has left stays in the list, and so does one that the cluster waits for."""
    absent = (AbsentNode("10.0.0.3:7000", 1_600_000_000.0), AbsentNode("10.0.0.4:7000"))
    async with site(token=False, overview=cluster(absent=absent)) as browser:
        text = (await browser.get("/")).text

    assert "10.0.0.3:7000 absent since 2020-09-1" in text
    assert "10.0.0.4:7000 absent, the cluster waits for it" in text


async def test_no_volumes_is_not_claimed_without_a_quorum(site):
    """A node that does not serve cannot know."""
    async with site(token=False, overview=cluster(serving=False)) as browser:
        text = (await browser.get("/")).text

    assert "cannot list the volumes" in text and "no volumes" not in text and "0 volumes" not in text


async def test_attachments(site, volumes):
    """The list and the page of a volume name the hosts that may write to it."""
    overview = cluster()
    overview.attached = {"moving": Attachments(("10.0.0.1", "10.0.0.2"), shared=True), "fenced": Attachments()}
    for name in ("moving", "fenced", "open"):
        volumes.create(name, GiB)
    async with site(token=False, overview=overview) as browser:
        listed = (await browser.get("/")).text
        moving, fenced, unrestricted = [
            (await browser.get(f"/volume?name={name}")).text for name in ("moving", "fenced", "open")
        ]

    assert "moving attached to 10.0.0.1, 10.0.0.2" in listed and "fenced attached to no host" in listed
    assert listed.count("attached to") == 2
    assert "10.0.0.1, 10.0.0.2 (shared)" in moving and "every write is refused" in fenced
    assert "Attached to" not in unrestricted


async def test_encrypted_volumes(site, volumes, monkeypatch):
    """What is stored encrypted says so, and whether this sheep could open it."""
    secret = replace(volumes.create("secret", GiB), encrypted=True, locked=True)

    async def listed():
        return [secret]

    monkeypatch.setattr(volumes, "list", listed)
    async with site(token=False) as browser:
        assert "secret encrypted" in (await browser.get("/")).text
        assert "encrypted, this sheep has no key" in (await browser.get("/volume?name=secret")).text


async def test_space(site, volumes):
    """In a thin cluster the one column about space has the real bytes, or a question mark if they are unknown."""
    volumes.create("web01", 20 * GiB)
    volumes.snapshot("web01", "daily")
    volumes.snapshot("web01", "hourly")
    vids = {info.tag: info.vid for info in await volumes.list()}
    thin = cluster()
    thin.spaces = {
        vids[""]: VolumeSpace("web01", 0, 7 * GiB, 3 * GiB),
        vids["daily"]: VolumeSpace("web01", 1, 12 * 1024, None),
    }
    async with site(token=False, overview=thin) as browser:
        overview, volume = await browser.get("/"), await browser.get("/volume?name=web01")
    async with site(token=False, overview=cluster()) as browser:
        classic = (await browser.get("/")).text + (await browser.get("/volume?name=web01")).text

    for words in ("SizeUsedCopies", "20 GB 7.0 GB", "daily 12 KB", "hourly ?"):
        assert words in overview.text, words
    for words in ("Used7.0 GB Freed by deleting3.0 GB", "UsedFreed by deleting", "12 KB?", "??"):
        assert words in volume.text, words
    assert "Freed" not in classic and "Used with snapshots" not in volume.text


async def test_host_names(site):
    """A host has its name before its address. Its zone is named unless it is the host's own."""
    members = (
        MemberState("10.0.0.1:7000", 16777226, label="ada", zone_label="ada"),
        MemberState("10.0.0.2:7000", 2, label="10.0.0.2:7000", zone_label="2"),
    )
    overview = cluster(members=members, absent=(AbsentNode("10.0.0.3:7000", label="cleo"),))
    async with site(token=False, overview=overview) as browser:
        text = (await browser.get("/")).text

    assert "ada 10.0.0.1:7000 does not answer 10.0.0.2:7000 does not answer, zone 2 cleo 10.0.0.3:7000 absent" in text


async def test_many_volumes(site, volumes):
    """Ten thousand volumes are searched, sorted and paged; the page stays small."""
    for number in range(10_000):
        volumes.create(f"vm-{number:05d}", (number + 1) << 20)
    volumes.snapshot("vm-00077", "Golden")
    async with site(token=False) as browser:
        first = await browser.get("/")
        last = await browser.get("/?at=400&sort=name")
        found = await browser.get("/?q=GOLD+vm")
        large = await browser.get("/?sort=size")
        nothing = await browser.get("/?q=%22%3E%3Cscript%3E&at=-9999999999999")

    assert len(first.body) < 60_000
    assert "Page 1 of 400, 10,000 volumes" in first.text
    assert "vm-00024" in first.text
    assert "vm-00025" not in first.text
    assert "vm-09999" in last.text
    assert [link for link in found.links if link.startswith("/volume")] == ["/volume?name=vm-00077"]
    assert "vm-09999" in large.text
    assert 'No name contains “"><script>”' in nothing.text


async def test_cancel_a_job(site, monkeypatch):
    """The link leads to a form, and only sending that cancels the job."""
    cancelled = []

    async def cancel_job(_, job):
        cancelled.append(job)

    monkeypatch.setattr(MemoryOrders, "cancel_job", cancel_job)
    jobs = (JobState("move of a<b>", "me", 1.0, "objects", 3, 10, "move-1", "waiting"),)
    async with site(overview=cluster(jobs=jobs)) as browser:
        assert "/cancel?job=move-1" in (await browser.log_in()).links
        form = await browser.get("/cancel?job=move-1")
        assert "This cancels the job move of a<b>." in form.text and not cancelled

        assert "The job was cancelled." in (await browser.send(form, "/cancel")).text
        assert cancelled == ["move-1"] and (await browser.get("/cancel?job=move-2")).status == 404


async def test_every_action(site, volumes):
    """Volumes are made, kept, copied, enlarged, brought back and deleted, with forms alone."""
    async with site() as browser:
        await browser.log_in()
        page = await browser.send(await browser.get("/create"), "/create", name=" web01 ", size="1,5G", copies="")
        assert "web01 was created, with 1.5 GB." in page.text
        page = await browser.send(await browser.get("/snapshot?name=web01"), "/snapshot", tag="daily")
        assert "Snapshot daily was taken." in page.text
        clone = await browser.get(next(link for link in page.links if link.startswith("/clone")))
        page = await browser.send(clone, "/clone", name="twin")
        assert "twin was created from a snapshot of web01." in page.text
        page = await browser.send(await browser.get("/resize?name=web01"), "/resize", size="+512M")
        assert "web01 was resized to 2.0 GB." in page.text
        back = await browser.get(next(link for link in page.links if link.startswith("/rollback")))
        assert "web01 was rolled back" in (await browser.send(back, "/rollback", confirm="web01")).text
        assert volumes.info("web01").size_bytes == 3 << 29
        page = await browser.send(await browser.get("/delete?name=web01"), "/delete", confirm=" web01")
        assert "web01 was deleted." in page.text
        assert "deleted, snapshots remain" in page.text

        assert [(info.name, info.tag) for info in await volumes.list()] == [("twin", ""), ("web01", "daily")]


async def test_odd_names(site, volumes):
    """Markup, quotes, bytes that are no text and marks that turn the reading direction: a name stays a name."""
    volumes.create(ODD, GiB)
    volumes.create("..", GiB)
    volumes.create("كتاب", GiB)
    async with site() as browser:
        await browser.log_in()
        page = await browser.get("/")
        assert {tag for tag, _ in page.tags}.isdisjoint({"b"})
        assert 'a "<b onclick=x>" & \' \\u202e\\xff /.. %41?#+' in page.text
        for link in [link for link in page.links if link.startswith("/volume")]:
            volume = await browser.get(link)
            form = await browser.get(next(link for link in volume.links if link.startswith("/snapshot")))
            page = await browser.send(form, "/snapshot", tag="<i>\u202e")
            assert "Snapshot <i>\\u202e was taken." in page.text
            form = await browser.get(next(link for link in page.links if link.startswith("/delete")))
            typed = form.text.partition("Type ")[2].partition(" to confirm")[0]
            page = await browser.send(form, "/delete", confirm=typed)
            assert f"{typed} was deleted." in page.text

        assert [info.snapshot for info in await volumes.list()] == [True] * 3


async def test_refusals(site, volumes):
    """What cannot be done says why, and what was typed is still there to be corrected."""
    volumes.create("web01", GiB)
    async with site() as browser:
        await browser.log_in()
        for size, name, words in (
            ("1G", "web01", "Failed to create VDI web01: VDI exists already"),
            ("30", "x", "30 means 30 bytes. Type 30G for gigabytes"),
            ("ten", "x", "Invalid size 'ten'"),
        ):
            page = await browser.send(await browser.get("/create"), "/create", name=name, size=size)
            assert words in page.text
            assert (page.forms["/create"]["name"], page.forms["/create"]["size"]) == (name, size)
        page = await browser.send(await browser.get("/delete?name=web01"), "/delete", confirm="Web01")
        assert "Failed to delete web01: type its name, web01, to confirm. Nothing was changed" in page.text
        used = await volumes.open("web01", user="nbd 10.0.0.7:51234")
        form = await browser.get("/delete?name=web01")
        assert "It is in use:nbd 10.0.0.7:51234" in form.text
        page = await browser.send(form, "/delete", confirm="web01")
        assert "Failed to delete web01: it is in use by nbd 10.0.0.7:51234" in page.text
        assert "web01 was deleted." in (await browser.send(page, "/delete", confirm="web01", force="yes")).text
        await used.aclose()
        assert (await browser.get("/volume?name=web01")).status == 404


async def test_twice_is_once(site, volumes):
    """A second click, a reload and a browser that sends again do nothing more, and get the same answer."""
    volumes.create("web01", GiB)
    async with site() as browser:
        await browser.log_in()
        form = (await browser.get("/resize?name=web01")).forms["/resize"] | {"size": "+1G"}
        answers = []
        async with anyio.create_task_group() as tasks:
            for _ in range(5):

                async def click():
                    answers.append((await browser.post("/resize", form)).headers["location"])

                tasks.start_soon(click)
        again = await browser.post("/resize", form)

        assert set(answers) == {again.headers["location"]}
        assert volumes.info("web01").size_bytes == 2 * GiB


async def test_two_people_at_once(site, volumes):
    """A deletion or rollback applies only to the state that its user saw, not to one that another user has made."""
    volumes.create("web01", GiB)
    volumes.snapshot("web01", "daily")
    async with site() as one:
        await one.log_in()
        two = Browser(one.address)
        await two.log_in()
        delete = await one.get("/delete?name=web01")
        back = await one.get("/rollback?name=web01&snapshot=1")
        await two.send(await two.get("/snapshot?name=web01"), "/snapshot", tag="work of two hours")
        for form, action in ((delete, "/delete"), (back, "/rollback")):
            assert "changed in the meantime" in (await one.send(form, action, confirm="web01")).text

        assert len(await volumes.list()) == 3


async def test_long_work(site, volumes, monkeypatch):
    """A long operation has a progress page that redirects when it is done, even if no browser waited."""
    monkeypatch.setattr(works, "PATIENCE_S", 0.01)
    ready = anyio.Event()
    create = volumes.create

    async with site() as browser:
        await browser.log_in()
        form = await browser.get("/create")
        monkeypatch.setattr("sheepdog.testing.fakes.orders.MemoryOrders.create", held(ready, create))
        page = await browser.send(form, "/create", name="slow", size="1G")
        assert "Creating slow…" in page.text
        assert ("meta", {"http-equiv": "refresh", "content": "2"}) in page.tags
        ready.set()
        with anyio.fail_after(10):
            while "slow was created" not in page.text:
                page = await browser.get(browser.url)


def held(ready, create):
    async def order(self, name, size_bytes, *, copies=""):
        await ready.wait()
        return create(name, size_bytes)

    return order
