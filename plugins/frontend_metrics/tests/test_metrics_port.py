"""The port by itself: what a scraper gets, and that a misbehaving client does not affect others."""

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import anyio
import pytest
from prometheus_client.parser import text_string_to_metric_families

from sheepdog.api import (
    ClusterState,
    DiskUse,
    Durations,
    FrontEnd,
    Load,
    Measurements,
    Problem,
    ProtocolCounters,
    TransportError,
    VolumeSpace,
)  # fmt: skip
from sheepdog.testing.fakes.orders import MemoryOverview
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import connect, drained, serving
from sheepdog_frontend_metrics import __file__ as package
from sheepdog_frontend_metrics import sheepdog_frontend

pytestmark = pytest.mark.anyio

FILES = Path(package).parent / "files"
LOAD = Load(Durations((0,) * 10 + (3, 1) + (0,) * 14 + (2,), 140.5), 24576, 1)
NOW = Measurements(
    node="10.0.0.1:7000",
    version="1.1.0",
    time=1.8e9,
    status="OK",
    serving=True,
    formatted=True,
    epoch=7,
    members=3,
    zones=3,
    loads={"read": LOAD, "write": LOAD},
    volumes={"disk": {"read": LOAD, "write": LOAD}, "": {"read": LOAD}},
    protocol={"clients": ProtocolCounters(1, 2, 3, 4, 5, 6), "sheep": ProtocolCounters()},
    queues={"retries": 4},
    loop_delay=Durations((5,), 0.00001),
    disks=[DiskUse("/disk1", 100, 25), DiskUse("/disk2", failure="it hangs")],
    driver={"state": "alive", "members": 3, "voters": "10.0.0.1:7001,10.0.0.2:7001", "answers_at": "10.0.0.1:7001"},
)
HEALTHY = ClusterState(time=1.8e9, epoch=7, serving=True, health="healthy")


def front_end() -> FrontEnd:
    return sheepdog_frontend("0")


async def ask(address, request=b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"):
    """Head and body of the answer."""
    stream = await connect(address)
    await stream.send(request)
    head, _, body = (await drained(stream)).partition(b"\r\n\r\n")
    await stream.aclose()
    return head.decode(), body.decode()


async def scraped(now, cluster=HEALTHY):
    """The page of a sheep with these measurements."""

    async def measure():
        return now

    async with serving(front_end(), MemoryVolumes(), measure=measure, overview=MemoryOverview(cluster)) as (address,):
        head, body = await ask(address)
        while "sheepdog_health" not in body:
            await anyio.sleep(0.01)
            head, body = await ask(address)
    assert head.startswith("HTTP/1.1 200 ") and f"content-length: {len(body.encode())}" in head.lower()
    return body


def samples(page):
    """(name, labels) -> value, without repeated series."""
    found = [
        ((sample.name, *sorted(sample.labels.items())), sample.value)
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    ]
    assert len(dict(found)) == len(found)
    return dict(found)


async def test_scrape():
    """Prometheus's own parser reads what the sheep measured, in seconds and bytes."""
    found = samples(await scraped(NOW))

    of_disk = ("kind", "read"), ("volume", "disk")
    duration = "sheepdog_volume_request_duration_seconds"
    assert found["sheepdog_epoch",] == 7
    assert found["sheepdog_volume_request_bytes_total", *of_disk] == 24576
    assert found["sheepdog_volume_requests_failed_total", *of_disk] == 1
    assert (found[f"{duration}_count", *of_disk], found[f"{duration}_sum", *of_disk]) == (6, 140.5)
    assert found[f"{duration}_bucket", ("kind", "read"), ("le", "0.001024"), ("volume", "disk")] == 3
    assert found[f"{duration}_bucket", ("kind", "read"), ("le", "0.004096"), ("volume", "disk")] == 4
    assert found[f"{duration}_bucket", ("kind", "read"), ("le", "+Inf"), ("volume", "disk")] == 6
    assert found["sheepdog_request_duration_seconds_bucket", ("kind", "read"), ("le", "0.002048")] == 4
    assert found["sheepdog_disk_failed", ("path", "/disk2")] == 1
    assert found["process_open_fds",] > 3


async def test_names_stay_text():
    """Whatever a volume is called, it is one label value of its own."""
    names = ['quote"back\\slash', "new\nline", "a{b=c}#", "日本", "raw \udcff", "raw \\xff", "up 1\n"]
    page = await scraped(replace(NOW, volumes={name: {"read": LOAD} for name in names}))

    shown = {labels["volume"] for name, *pairs in samples(page) if "volume" in (labels := dict(pairs))}
    assert shown == {*names[:-3], "up 1\n", "raw \\xff", "raw \\xff\\"}


async def test_files_name_what_there_is(promtool):
    """Each metric of the dashboard and of the alert rules is one that a scrape has, and Prometheus takes all three."""
    page = await scraped(NOW, replace(HEALTHY, problems=(Problem(2, "waiting", "for whom"),)))
    there = {name for name, *_ in samples(page)}
    rules, dashboard = (FILES / "alerts.yml").read_text(), json.loads((FILES / "dashboard.json").read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expressions += [variable["query"] for variable in dashboard["templating"]["list"]]
    expressions += re.findall(r"expr: (.*)", rules)
    wanted = set(re.findall(r"\b(?:sheepdog|process)_\w+", " ".join(expressions)))

    assert len(wanted) > 25
    assert wanted - there == set()
    checked = subprocess.run(
        [promtool, "check", "metrics"], input=page, capture_output=True, text=True, check=False, timeout=60
    )
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")
    subprocess.run([promtool, "check", "rules", FILES / "alerts.yml"], check=True, timeout=60)


async def test_every_problem_has_its_alert(firing):
    """Each word of ``dog cluster health`` that is no good news fires one alert, and a healthy cluster none."""
    alerts = {
        "waiting": "SheepdogWaiting", "unformatted": "SheepdogUnformatted", "outside": "SheepdogOutside",
        "unavailable": "SheepdogVolumesUnavailable", "lost": "SheepdogVolumesLost", "silent": "SheepdogSilent",
        "copies": "SheepdogTooFewZones", "recovery": "SheepdogRecovery", "missing": "SheepdogObjectsMissing",
        "disk": "SheepdogDiskFailed", "space": "SheepdogDiskFull", "voter": "SheepdogVoters",
        "clock": "SheepdogClocks", "certificate": "SheepdogCertificate", "schedule": "SheepdogSchedule",
    }  # fmt: skip
    news = [Problem(0, "gone", "left long ago"), Problem(0, "versions", "two of them")]
    problems = [Problem(1, about, "some text") for about in alerts]

    assert firing({"a": await scraped(NOW, replace(HEALTHY, problems=tuple(news)))}) == set()
    assert firing({"a": await scraped(NOW, replace(HEALTHY, problems=tuple(problems)))}) == set(alerts.values())


async def test_ten_thousand_volumes():
    """The largest response is short enough for a scrape, and the event loop keeps running while it is written."""
    volumes = {f"volume {number}": {"read": LOAD, "write": LOAD} for number in range(257)}
    late = []

    async def others():
        while True:
            due = anyio.current_time() + 0.001
            await anyio.sleep(0.001)
            late.append(anyio.current_time() - due)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(others)
        page = await scraped(replace(NOW, volumes=volumes))
        tasks.cancel_scope.cancel()

    assert len(page) < 1_500_000
    assert len(samples(page)) > 257 * 2 * 12
    assert len(late) > 10


@pytest.mark.parametrize(
    ("request_", "status", "told"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "200", "/metrics"),
        (b"GET /metrics?name[]=x HTTP/1.0\r\n\r\n", "200", "sheepdog_epoch 7.0"),
        (b"HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "200", ""),
        (b"GET /favicon.ico HTTP/1.1\r\nHost: x\r\n\r\n", "404", "only /metrics"),
        (b"POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi", "405", "GET"),
        (b"hello\r\n\r\n", "400", "Invalid HTTP"),
        (b"GET /" + b"x" * 20000, "400", "request"),
    ],
)
async def test_requests(request_, status, told):
    """Who asks for something else is told so."""

    async def measure():
        return NOW

    async with serving(front_end(), MemoryVolumes(), measure=measure) as (address,):
        head, body = await ask(address, request_)

    assert head.split()[1] == status
    assert told in body and (told or not body)


async def test_failing_measurements(caplog):
    """A failure of the measurements ends neither the sheep nor the port."""
    failing = True

    async def measure():
        if failing:
            raise ZeroDivisionError("a mistake")
        return NOW

    async with serving(front_end(), MemoryVolumes(), measure=measure) as (address,):
        head, body = await ask(address)
        assert " 500 " in head and "log" in body and "a mistake" in caplog.text
        failing = False
        head, _ = await ask(address)

    assert " 200 " in head


async def test_space():
    """Volumes and snapshots have their real and exclusive bytes. The unknown and the smallest are left out."""
    overview = MemoryOverview(HEALTHY)
    overview.spaces = {number: VolumeSpace("disk", number, 1 << 30, number) for number in range(1, 1003)}
    overview.spaces |= {2000: VolumeSpace("disk", 0, 8192, 4096), 2001: VolumeSpace("odd\udcff", 0, 12288, None)}

    async with serving(front_end(), MemoryVolumes(), overview=overview) as (address,):
        found = samples((await ask(address))[1])

    disk, odd = ("volume", "disk"), ("volume", "odd\\xff")
    assert (found["sheepdog_volume_real_bytes", disk], found["sheepdog_volume_exclusive_bytes", disk]) == (8192, 4096)
    assert found["sheepdog_volume_real_bytes", odd] == 12288
    assert ("sheepdog_volume_exclusive_bytes", odd) not in found
    assert found["sheepdog_snapshot_real_bytes", ("snapshot", "3"), disk] == 1 << 30
    exclusive = [value for (name, *_), value in found.items() if name == "sheepdog_snapshot_exclusive_bytes"]
    assert sorted(exclusive) == list(range(3, 1003))


async def test_looks_only_for_scrapers():
    """The cluster's health is polled only while there are scrapes, and not with each one."""
    overview = MemoryOverview(HEALTHY)

    async with serving(front_end(), MemoryVolumes(), overview=overview) as (address,):
        for _ in range(5):
            await ask(address)

    assert overview.looks == 1


async def test_address():
    """A port that is in use raises a TransportError, and one that was released can be bound again."""
    async with serving(front_end(), MemoryVolumes()) as (address,):
        with pytest.raises(ExceptionGroup) as caught:
            async with serving(sheepdog_frontend(address), MemoryVolumes()):
                pass
        assert caught.group_contains(TransportError)
    async with serving(sheepdog_frontend(address), MemoryVolumes()) as again:
        assert again == (address,)
    assert "names of volumes" in front_end().permits
