"""``dog notify`` with real nodes, and with servers on the loopback interface as targets."""

from __future__ import annotations

import json
import tarfile
import time
from contextlib import suppress
from pathlib import Path

import pytest
from message_servers import mail_server, web_server

from sheepdog.client.management import Client, NotPermitted
from sheepdog.model.scopes import Scope
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.wire import commands
from sheepdog_module_notify import wire

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

SECRET = "hunter2hunter2"
AFTER_S = 8  # longer than the steps of one event take on a busy machine
GRACE_S = 40
WELL = "Sheepdog: the cluster is healthy again"


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture
def web():
    with web_server() as server:
        yield server


def formatted(fresh_cluster, count, *options):
    cluster = fresh_cluster(count, options=options)
    cluster.format()
    return cluster


def add(cluster, url, *words):
    return cluster.dog("notify", "add", *words, input=f"{url}\n".encode()).stdout.decode()


def listed(cluster, node=None):
    return json.loads(cluster.dog("notify", "list", "--json", node=node).stdout)


def sender(cluster):
    """The index of the node on which all running nodes agree."""

    def choices():
        return {listed(cluster, sheep.index)["sender"] for sheep in cluster.live}

    nodes = {sheep.address: sheep.index for sheep in cluster.live}
    wait_until(lambda: len(found := choices()) == 1 and found <= nodes.keys(), "a sender", timeout_s=120)
    return nodes[choices().pop()]


def wait_for(web, count):
    """The title of that message, which must be the last."""
    wait_until(lambda: len(web.received) >= count, f"message {count}", timeout_s=180)
    titles = [document["title"] for _, document in web.received]
    assert len(titles) == count, titles
    return titles[-1]


def wait_recorded(cluster, before):
    """Waits until all nodes know of a newer message. A sender that dies earlier leaves it to be repeated."""

    def known():
        return all((listed(cluster, one.index)["targets"][0]["sent"] or 0) > before for one in cluster.live)

    wait_until(known, "the record of the message", timeout_s=120)


def test_commands(fresh_cluster, web):
    """A target is added, tried, listed and removed. Bad input gets its way out, and no output has the address."""
    cluster = formatted(fresh_cluster, 1)
    url = f"json://{web.place}/{SECRET}"

    def refused(*words):
        done = cluster.dog("notify", *words, check=False)
        assert SECRET.encode() not in done.stdout + done.stderr
        return done.returncode, done.stderr.decode()

    assert refused("test")[0] == 5
    assert cluster.dog("notify", "add", url).stdout == b"Added the target json (JSON).\n"
    assert cluster.dog("notify", "test").stdout == b"json: sent\n"
    assert [(path, document["title"]) for path, document in web.received] == [(f"/{SECRET}", "Sheepdog: test message")]
    assert cluster.dog("notify", "list").stdout.decode().splitlines()[1].split() == ["json", "JSON", "30", "s", "-"]
    for words, code, text in (
        (("add", url), 3, "the target json has that address"),
        (("add", f"http://{web.place}/{SECRET}"), 64, "json:// in place of http://"),
        (("add", SECRET), 64, "must be a URL"),
        (("add",), 64, "must be a URL"),
        (("add", url, url), 64, "one address"),
        (("add", "--after", "0", url), 64, "between 1 s and 24 h"),
        (("remove", url), 64, "'dog notify list' shows the names"),
        (("remove", "chat"), 5, "the targets are json"),
    ):
        found = refused(*words)
        assert found[0] == code and text in found[1], (words, found)

    with Client(cluster.address(), scope=Scope(names=frozenset({"web"}))) as tenant:
        for command in (wire.AddTarget(url=url), wire.ListTargets(), wire.TryTargets(), wire.RemoveTarget(name="json")):
            with pytest.raises(NotPermitted):
                tenant.send_command(command)
    with Client(cluster.address()) as client:
        rows = client.send_command(commands.Settings(subject="module:notify"))["settings"]
        assert len(rows) == 2 and SECRET not in repr(rows)
        cluster.dog("notify", "remove", "JSON")
        assert client.send_command(commands.Settings(subject="module:notify"))["settings"] == []
    assert listed(cluster)["targets"] == []


@pytest.mark.slow
def test_one_message_for_each_event(fresh_cluster, web):
    """The cluster reports a killed node, also its sender, then the lost quorum, and its recovery: each once."""
    cluster = formatted(fresh_cluster, 3, "--recovery-delay", "600")
    add(cluster, f"json://{web.place}/", "--after", str(AFTER_S))
    first = sender(cluster)
    other = (first + 1) % 3

    cluster.kill(other)
    title = wait_for(web, 1)
    assert cluster.address(other) in title and title.endswith(" is down")
    cluster.restart(other)
    began = time.time()
    assert wait_for(web, 2) == WELL and sender(cluster) == first
    wait_recorded(cluster, began)

    began = time.time()
    cluster.kill(first)
    assert cluster.address(first) in wait_for(web, 3)
    wait_recorded(cluster, began)

    cluster.kill(second := sender(cluster))
    assert "no quorum" in wait_for(web, 4) and web.received[-1][1]["type"] == "failure"
    time.sleep(2 * AFTER_S)  # in which nothing may be repeated
    cluster.restart(first, wait=False)
    cluster.restart(second)
    assert wait_for(web, 5) == WELL


@pytest.mark.slow
def test_a_node_that_starts_alone(fresh_cluster, web):
    """After an outage of all hosts, the only one that returns finds the targets in its own copy of the tables."""
    cluster = formatted(fresh_cluster, 3)
    add(cluster, f"json://{web.place}/", "--after", str(AFTER_S))
    cluster.dog("cluster", "shutdown")
    wait_until(lambda: not cluster.live, "the shutdown")

    cluster.restart(1, wait=False)

    assert "no quorum" in wait_for(web, 1)
    assert cluster.dog("notify", "test").stdout == b"json: sent\n"


@pytest.mark.slow
def test_planned_reboots(fresh_cluster, web):
    """Maintenance and a clean stop cause no message, until the stop outlasts the grace period."""
    cluster = formatted(fresh_cluster, 3, "--recovery-delay", str(GRACE_S))
    add(cluster, f"json://{web.place}/", "--after", str(AFTER_S))
    cluster.dog("node", "maintenance", cluster.address(2), "on")
    cluster.kill(2)
    time.sleep(3 * AFTER_S)  # a message would be due by then
    cluster.restart(2)
    cluster.wait_recovered()
    cluster.dog("node", "maintenance", cluster.address(2), "off")

    node, stopped_s = sender(cluster), time.monotonic()
    assert cluster.stop(node) == 0

    assert cluster.address(node) in wait_for(web, 1)
    assert time.monotonic() - stopped_s >= GRACE_S


def command_lines():
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            yield path.read_bytes()


@pytest.mark.slow
def test_targets_are_independent_and_secret(fresh_cluster, web, tmp_path, monkeypatch):
    """Mail and chat get their message beside a target that hangs and one that fails, which gets its own later."""
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
    cluster = formatted(fresh_cluster, 3, "--recovery-delay", "600")
    cluster.dog("vdi", "create", "data", "4M")
    with mail_server() as mail, web_server() as failing:
        failing.status = 503
        urls = {
            "a-hang": f"json://{web.place}/hang/{SECRET}?rto=3600",
            "chat": f"mmost://{web.place}/{SECRET}",
            "hook": f"json://user:{SECRET}@{failing.place}/{SECRET}",
            "mail": f"mailto://{mail.place}?smtp=127.0.0.1&user=dog&pass={SECRET}&from=a@example.org&to=b@example.org",
        }
        for name, url in urls.items():
            add(cluster, url, "--name", name, "--after", str(AFTER_S))

        def failures():
            return {target["name"]: target["failure"] for target in listed(cluster)["targets"]}

        cluster.kill(2)
        wait_until(lambda: bool(web.hanging.is_set() and web.received and mail.received), "messages", timeout_s=180)
        cluster.dog("vdi", "write", "data", input=b"x" * 4096)
        assert not failures()["a-hang"], "its process still waits"
        lines = list(command_lines())
        assert any(b"sheepdog_module_notify" in line for line in lines)
        assert not any(SECRET.encode() in line for line in lines)
        ((path, chat),), (letter,) = web.received, mail.received
        assert path == f"/hooks/{SECRET}" and cluster.address(2) in chat["text"]
        assert cluster.address(2) in letter["Subject"] and "b@example.org" in letter["To"]

        wait_until(lambda: "HTTP status 503" in failures()["hook"], "the failure", timeout_s=120)
        tried = cluster.dog("notify", "test", "hook", check=False)
        assert (tried.returncode, tried.stdout) == (1, b"hook: failed: the server answers with the HTTP status 503\n")
        health = cluster.dog("cluster", "health", "--json", check=False).stdout
        assert b"a message to the target hook has failed" in health
        cluster.dog("cluster", "report", str(tmp_path / "report.tar.gz"), check=False)
        with tarfile.open(tmp_path / "report.tar.gz") as archive:
            shown = [archive.extractfile(entry).read() for entry in archive if entry.isfile()]
        logs = [*cluster.base.glob("*.log"), *cluster.base.glob("*/audit.log")]
        shown += [health, cluster.dog("notify", "list").stdout, *map(Path.read_bytes, logs)]
        assert not any(SECRET.encode() in text for text in shown)

        failing.status = 200
        assert cluster.address(2) in wait_for(failing, 1)
        wait_until(lambda: not failures()["hook"], "the end of the failure", timeout_s=120)
        assert len(web.received) == len(mail.received) == 1
