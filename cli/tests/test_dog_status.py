"""Host names, rates and latencies, from health reports that the test makes up."""

import json
import socket
from itertools import count

import cbor2
import pytest
from clusters import Cluster
from replay import run_dog

from sheepdog.model.health_details import Detail
from sheepdog.model.host_names import HostNames
from sheepdog.model.node import Node, NodeId
from sheepdog.wire.extensions import HEALTH, VOLUME_ORDER
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog import contact
from sheepdog_cli.dog.live.load import Load
from sheepdog_cli.dog.live.screen import fitting
from sheepdog_cli.dog.session import Quit, Session
from sheepdog_cli.dog.terminal import wrapped

HOSTNAMES = {
    "10.0.0.1:7000": "ada.example.org",
    "10.0.0.2:7000": "bob",
    "10.0.0.2:7001": "bob",
    "10.0.0.3:7000": "twin",
    "10.0.0.4:7000": "Twin",
    "10.0.0.5:7000": "localhost",
    "10.0.0.6:7000": "a\x1b[2J",
    "[2001:db8::9]:7000": "six",
}


def test_zone_of_a_former_address():
    """A host keeps its zone when it is readdressed. A zone that was chosen, or that hosts share, stays a number."""
    zones = {"10.0.0.1:7000": 1677721610, "10.0.0.2:7000": 7, "10.0.0.8:7000": 1 << 30, "10.0.0.9:7000": 1 << 30}
    names = HostNames(HOSTNAMES, zones, zones.items())

    assert list(map(names.zone, (1677721610, 7, 1 << 30))) == ["ada.example.org", "7", str(1 << 30)]


@pytest.mark.parametrize("lead", ["", "* ", "      ", "Health    ", "          ! "])
def test_commands_are_not_broken(lead):
    """At any width, the parts fit unless they are one word or command, and a node's apostrophe quotes nothing."""
    command = "'dog node maintenance 10.0.0.1:7000 --for 2h',"
    line = f"{lead}the node's disk is slow; run {command} and replace the host's disk"

    for width in range(30, len(line) + 1):
        parts = wrapped(line, width)
        assert " ".join(parts).split() == line.split() and any(command in part for part in parts)
        assert all(len(part) <= width or part == command for part in parts)
    assert wrapped(line, 0) == [line]


def test_names_are_shown_only_if_they_tell_hosts_apart():
    """The other hosts keep their addresses, and a port stays where it is needed."""
    names = HostNames(HOSTNAMES, ["10.0.0.11:7000"])

    assert list(map(names.node, HOSTNAMES)) == ["ada.example.org", "bob:7000", "bob:7001", *list(HOSTNAMES)[3:7], "six"]
    assert list(map(names.zone, (16777226, 50331658, 184549386, 7))) == [
        "ada.example.org",
        "10.0.0.3",
        "10.0.0.11",
        "7",
    ]
    text = "10.0.0.2:7000, [2001:db8::9]:7000: not 110.0.0.2:7000 or 10.0.0.2:7100"
    assert names.within(text) == "bob:7000, six: not 110.0.0.2:7000 or 10.0.0.2:7100"


@pytest.fixture
def session(monkeypatch):
    """With a sheep that knows ``HOSTNAMES``. The resolver knows two names, and asks no server."""
    known = {"bob": "192.168.0.2", "six": "127.0.1.1"}

    def look_up(name, *_, **__):
        if name not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, 0, 0, "", (known[name], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    cluster = Cluster()
    cluster.table[HEALTH] = lambda *_: (0, cbor2.dumps({"hostnames": HOSTNAMES}), b"")
    return Session("127.0.0.1", 7000, cluster.sheep.connect)


def test_commands_take_names(session, capsys):
    """A member is found by the name that dog shows. A name that two hosts have is refused."""
    assert [contact.resolve_member(session, name) for name in ("ADA", "bob")] == ["10.0.0.1", "10.0.0.2"]
    for name, message in (("twin", "one of the addresses 10.0.0.3, 10.0.0.4"), ("eve", "Cannot resolve")):
        with pytest.raises(Quit):
            contact.resolve_member(session, name)
        assert message in capsys.readouterr().err


def test_the_resolver_comes_first_for_other_addresses(session, monkeypatch):
    """With ``-a``, the local node is asked only for a name that the resolver lacks or maps to loopback."""
    monkeypatch.setattr(contact, "local_sheep", lambda: ("127.0.0.1", 7000))
    monkeypatch.setattr(contact, "opener", lambda: session.connect)

    found = [contact.parse_address(name) for name in ("bob:7001", "ada", "six")]

    assert found == [("192.168.0.2", 7001), ("10.0.0.1", None), ("2001:db8::9", None)]


def counters(kind, requests, size, power):
    """So many requests of that size, each of which took three quarters of 2**power microseconds."""
    return {kind: [[0] * power + [requests], requests * 0.75e-6 * 2**power, requests * size, 0]}


def test_latency_and_restart():
    """The latency is that of the span. A node that has restarted gives no negative rate."""
    before, after = {"read": [[0, 0, 900], 9.0, 500, 0]}, {"read": [[0, 0, 998, 0, 2], 9.5, 900, 4]}

    flow, restarted = Load.between(before, after, 2).total, Load.between(after, counters("read", 6, 10, 2), 2).total

    assert (flow.requests, flow.bytes, flow.failed, flow.mean_s, flow.tail_s) == (50, 200, 2, 0.005, 16e-6)
    assert (restarted.requests, restarted.bytes) == (3, 30)


@pytest.fixture
def busy():
    """A node whose clock and counters advance by a second with each report of its load."""
    cluster, seconds = Cluster(nodes=(Node(NodeId.of("127.0.0.1", 7000), 128, 1, 1 << 40),)), count(1)

    def report(header, _):
        now = next(seconds) if Detail.LOADS in Detail.unpack(header[16:]) else 0
        volumes = {
            b"small": counters("read", 900 * now, 512, 7),
            b"large": counters("write", 20 * now, 1 << 20, 10),
            b"slow\n\xff": counters("write", now, 4096, 20),
            b"idle": counters("read", 5, 512, 7),
        }
        recovery = {"active": False, "unfinished": False, "disabled": False, "finished": 0, "total": 0}
        health = {"time": now, "serving": True, "epoch": 1, "awaited": [], "version": "1", "recovery": recovery}
        health |= {"disks": {"/d": (100 << 30, 75 << 30)}, "failed": {}, "loads": volumes[b"small"]}
        return 0, cbor2.dumps(health | {"volume_loads": volumes}), b""

    cluster.table[HEALTH] = report
    return cluster


@pytest.mark.parametrize(
    ("order", "first"),
    [
        ("requests", "small 900 450 KB 0.10 ms 0 0 B - 0.13 ms"),
        ("bytes", "large 0 0 B - 20 20 MB 0.77 ms 1.02 ms"),
        ("latency", r"slow\u000a\udcff 0 0 B - 1.0 4 KB 786 ms 1.0 s"),
    ],
)
def test_top(busy, order, first):
    """The busiest volume by each measure is the first row, and a name cannot begin another line."""
    lines = busy.dog("top", "-i", "100ms", "--sort", order, "-n", "1").stdout.decode(errors="replace").splitlines()

    assert lines[-2].startswith("Volume") and lines[-1].split()[1:] == first.split()[1:]
    assert lines[-1].startswith(first[:4])


def test_status_reads_no_volume(busy):
    """It asks for the members, their reports, the epochs and the kept census. A missing count is not healthy."""
    counting = {"state": "counting", "reason": "busy", "objects": {}, "affected": {}}
    counting |= {"redundancies": [], "silent": [], "volumes": []}
    busy.table[VOLUME_ORDER] = lambda *_: (0, cbor2.dumps(counting), b"")

    status = json.loads(busy.dog("status", "--json", "-i", "100ms").stdout)

    assert (status["state"], status["objects"], status["used_bytes"]) == ("degraded", None, 25 << 30)
    assert set(busy.sheep.opcodes) == {Op.GET_NODE_LIST, HEALTH, Op.STAT_CLUSTER, VOLUME_ORDER}
    assert [cbor2.loads(data)["fresh"] for opcode, _, data in busy.seen if opcode == VOLUME_ORDER] == [False]


@pytest.mark.parametrize("words", ["top -n 0", "top -s size", "top -i 0", "status -i soon"])
def test_bad_values(words):
    """They are refused before a node is contacted."""
    outcome = run_dog(words.split(), connect=lambda address: pytest.fail(address))

    assert outcome.code == 64 and outcome.stderr.startswith("Invalid value")


def test_a_small_terminal_keeps_the_top(monkeypatch):
    """Wrapped lines count, and the last row stays free for the cursor."""
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("LINES", "5")

    assert fitting(["a", "b" * 30, "c"]) == ["a", "b" * 30, "c"]
    assert fitting(["a", "b" * 30, "c", "d"]) == ["a", "b" * 30, "(2 more lines)"]
