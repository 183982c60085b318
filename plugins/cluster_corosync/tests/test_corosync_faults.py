"""What only the Corosync driver can get wrong: daemons that end in order, partitions, large messages, options."""

from __future__ import annotations

import itertools
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import anyio
import pytest
from anyio.to_thread import run_sync

from sheepdog.api import PAYLOAD_BYTES_MAX, ClusterUnavailable, ConfigError
from sheepdog.testing.kits.cluster import (
    PATIENCE_S,
    assert_one_order,
    assert_sound,
    kit_node,
    left,
    payloads,
    settle,
    until_delivered,
    until_left,
)
from sheepdog.testing.kits.cluster_worker import SessionMember
from sheepdog.testing.kits.service import rejoin, until_dead, until_lost
from sheepdog.testing.processes.corosync import SHARED_MEMORY, start_corosync, start_corosync_on
from sheepdog.testing.processes.network import Network, why_not
from sheepdog.testing.processes.services import missing_service
from sheepdog_cluster_corosync import driver, ring
from sheepdog_cluster_corosync.driver import CorosyncDriver
from sheepdog_cluster_corosync.options import CorosyncOptions

pytestmark = pytest.mark.service

COUNTER = itertools.count()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def options(corosync) -> CorosyncOptions:
    return CorosyncOptions(f"faults {next(COUNTER)}", 5.0, corosync.namespace)


async def join(tasks, index, options, connect=driver.connect) -> SessionMember:
    member = SessionMember(kit_node(index))
    await member.start(tasks, CorosyncDriver(options, connect), b"")
    return member


# -- options --


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ("sheepdog", None, None)),
        ("a", ("a", None, None)),
        ("a/b,timeout=3000", ("a/b", 3.0, None)),
        ("timeout=500,netns=/run/netns/x", ("sheepdog", 0.5, "/run/netns/x")),
    ],
)
def test_options(text, expected):
    """Group, session time and network namespace, with defaults."""
    options = CorosyncOptions.parse(text)

    assert (options.group, options.session_s, options.namespace) == expected


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("x" * 123, "longer than 122 bytes"),
        ("a,b", "unknown corosync option"),
        ("a,timeout=5", "timeout"),
        ("a,timeout=5s", "timeout"),
        ("a,speed=5", "unknown corosync option 'speed'"),
    ],
)
def test_options_refused(text, match):
    """What cannot be understood is a ConfigError that says so."""
    with pytest.raises(ConfigError, match=match):
        CorosyncOptions.parse(text)


# -- the daemon of this host --


@pytest.mark.anyio
async def test_not_installed(monkeypatch, options):
    """Without Corosync's libraries the message names the package."""
    monkeypatch.setattr(ring.ctypes, "CDLL", lambda name: (_ for _ in ()).throw(OSError(f"{name}: no such file")))
    with pytest.raises(ConfigError, match=r"libcpg\.so\.4.*apt-get install corosync"):
        async with CorosyncDriver(options).join(kit_node(0), b""):
            pass


@pytest.mark.anyio
async def test_no_namespace(options):
    """A network namespace that is not there is named at once."""
    with anyio.fail_after(PATIENCE_S), pytest.raises(ConfigError, match="/none"):
        async with CorosyncDriver(replace(options, namespace="/none")).join(kit_node(0), b""):
            pass


def test_nothing_stays(tmp_path):
    """A daemon that was killed leaves nothing in the shared memory of this machine."""
    with ExitStack() as stack:
        (server,) = start_corosync(tmp_path, stack)
        pid = server.process.pid
        before = [path.name for path in SHARED_MEMORY.glob(f"qb-*{pid}-*")]
    after = [path.name for path in SHARED_MEMORY.glob(f"qb-*{pid}-*")]

    assert before and not after


def test_not_allowed(corosync, tmp_path):
    """A user whom Corosync does not let in is told how that is changed."""
    script = (
        "import os, sys, queue\n"
        "from sheepdog_cluster_corosync import ring\n"
        "tidings = queue.Queue()\n"
        "libraries = ring.Libraries.load()\n"
        "ring._enter(sys.argv[1])\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "ring.Ring(libraries, b'x', None, tidings.put)\n"
        "print(tidings.get(timeout=30))\n"
    )
    command = [sys.executable, "-c", script, corosync.namespace]
    said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout

    assert "denies access to user 65534" in said and "uidgid.d" in said and "hopeless=True" in said


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("quorum", "match"),
    [("", "provider: corosync_votequorum"), ("provider: corosync_votequorum\ntwo_node: 1", "two_node.*third host")],
)
async def test_no_real_quorum(tmp_path, quorum, match):
    """If both sides of a partition could continue, no sheep joins, and the message says what to configure."""
    with ExitStack() as stack:
        server, _ = await run_sync(partial(start_corosync, tmp_path, stack, 2, quorum=quorum))
        with anyio.fail_after(PATIENCE_S), pytest.raises(ConfigError, match=match):
            async with CorosyncDriver(CorosyncOptions("x", namespace=server.namespace)).join(kit_node(0), b""):
                pass


@pytest.mark.anyio
async def test_hanging_daemon(tmp_path):
    """Repeated joins leave only one thread waiting for a hung daemon, and a join succeeds once it resumes."""
    with ExitStack() as stack:
        (server,) = await run_sync(start_corosync, tmp_path, stack)
        driver = CorosyncDriver(CorosyncOptions("x", 5.0, server.namespace, connect_timeout_s=0.3))
        server.pause()
        for _ in range(3):
            with pytest.raises(ClusterUnavailable, match="does not answer"):
                async with driver.join(kit_node(0), b""):
                    pass
        waiting = [thread for thread in threading.enumerate() if thread.name == "corosync"]
        server.resume()
        async with anyio.create_task_group() as tasks:
            member = await rejoin(tasks, driver, kit_node(0), unless=(ClusterUnavailable,))
            await settle([member], b"mark")
            tasks.cancel_scope.cancel()

    assert len(waiting) == 1
    assert payloads(member) == [b"mark"]


@pytest.mark.anyio
async def test_one_per_process(options):
    """A second member in one process waits for the first one to end, and says so."""
    async with anyio.create_task_group() as tasks:
        first = await join(tasks, 0, options)
        refusal = "does not answer"
        with anyio.fail_after(PATIENCE_S):
            # On a busy machine a short attempt ends before the daemon has answered, or has told of its quorum.
            while "does not answer" in refusal or "has no quorum" in refusal:
                with pytest.raises(ClusterUnavailable) as error:
                    await join(tasks, 1, replace(options, connect_timeout_s=0.5))
                refusal = str(error.value)
        assert "in the group already" in refusal
        await first.leave()
        second = await join(tasks, 1, options)
        await settle([second], b"mark")
        tasks.cancel_scope.cancel()

    assert payloads(second) == [b"mark"]


@pytest.mark.anyio
async def test_daemon_ends_in_order(tmp_path, connect):
    """When a daemon is restarted by its service manager, the sheep of its host stays a member, and misses nothing.

    The others hear from that daemon that the process has ended; but it lives.
    """
    with ExitStack() as stack:
        servers = await run_sync(start_corosync, tmp_path, stack, 3)
        async with anyio.create_task_group() as tasks:
            places = [CorosyncOptions("x", 20.0, server.namespace) for server in servers]
            members = [await join(tasks, index, place, connect) for index, place in enumerate(places)]
            await settle(members, b"before")
            servers[2].process.send_signal(signal.SIGTERM)
            await run_sync(servers[2].process.wait)
            await run_sync(servers[2].stop)
            async with anyio.create_task_group() as saying:
                saying.start_soon(members[0].broadcast, b"meanwhile")
                await run_sync(servers[2].start)
            await settle(members, b"mark")
            tasks.cancel_scope.cancel()

    for member in members:
        assert payloads(member) == [b"before", b"meanwhile", b"mark"] and member.lost is None
        assert left(member, kit_node(2)) == 0


@pytest.mark.anyio
async def test_host_dies(tmp_path, connect):
    """While the others wait for a dead host they stay alive, and serve; then it is seen to leave, in time."""
    with ExitStack() as stack:
        servers = await run_sync(start_corosync, tmp_path, stack, 3)
        async with anyio.create_task_group() as tasks:
            places = [CorosyncOptions("x", 4.0, server.namespace) for server in servers]
            members = [await join(tasks, index, place, connect) for index, place in enumerate(places)]
            await settle(members, b"before")
            lived_s = anyio.current_time()
            await run_sync(servers[2].stop)
            died_s = anyio.current_time()
            alive = []
            with anyio.fail_after(PATIENCE_S):
                while not all(left(member, members[2].node) for member in members[:2]):
                    alive += [await member.alive() for member in members[:2]]
                    await anyio.sleep(0.05)
            seen_s = anyio.current_time()
            await settle(members[:2], b"mark")
            tasks.cancel_scope.cancel()

    assert all(alive) and len(alive) > 20
    assert seen_s - lived_s > 0.8 * 4.0, "that long it may believe that it is alive"
    assert seen_s - died_s < members[0].session.detection_s + 1


# -- the network --


@pytest.mark.anyio
async def test_partition_and_merge(tmp_path, connect):
    """The side without the quorum stops before the other continues, and its sheep join again after the merge.

    Nothing that is sent on that side is ever delivered.
    """
    reason = why_not()
    if reason is not None:
        missing_service(reason)
    with Network(3) as wires, ExitStack() as stack:
        servers = await run_sync(start_corosync_on, wires, tmp_path, stack)
        async with anyio.create_task_group() as tasks:
            places = [CorosyncOptions("x", 2.0, server.namespace) for server in servers]
            members = [await join(tasks, index, place, connect) for index, place in enumerate(places)]
            await settle(members, b"before")
            await run_sync(wires.split, [0], [1, 2])
            tasks.start_soon(_say, members[0], b"ghost")
            await until_dead(members[0])
            early = [left(member, members[0].node) for member in members[1:]]
            for member in members[1:]:
                await until_left(member, members[0].node)
            await settle(members[1:], b"without")
            await until_lost(members[0])
            await members[0].leave()
            await run_sync(wires.heal)
            again = await rejoin(tasks, CorosyncDriver(places[0], connect), members[0].node)
            await settle([*members[1:], again], b"mark")
            tasks.cancel_scope.cancel()

    assert early == [0, 0], "it thought that it was alive when the others saw it leave"
    assert payloads(members[0]) == [b"before"]
    for member in members[1:]:
        assert payloads(member) == [b"before", b"without", b"mark"]
        assert_sound(member.seen)
    assert_one_order([*members[1:], again], b"mark")


async def _say(member, payload):
    with pytest.raises(Exception, match="session"):
        await member.broadcast(payload)


@pytest.mark.anyio
async def test_short_cut(tmp_path, connect):
    """A cut shorter than the session time costs nothing but a delay, with knet as with udpu."""
    reason = why_not()
    if reason is not None:
        missing_service(reason)
    with Network(3) as wires, ExitStack() as stack:
        servers = await run_sync(start_corosync_on, wires, tmp_path, stack, "knet")
        async with anyio.create_task_group() as tasks:
            places = [CorosyncOptions("x", 20.0, server.namespace) for server in servers]
            members = [await join(tasks, index, place, connect) for index, place in enumerate(places)]
            await settle(members, b"before")
            await run_sync(wires.split, [0], [1, 2])
            while members[0].session._history.quorate:
                await anyio.sleep(0.05)
            await run_sync(wires.heal)
            await settle(members, b"mark")
            tasks.cancel_scope.cancel()

    for member in members:
        assert payloads(member) == [b"before", b"mark"] and member.lost is None
        assert left(member, kit_node(0)) == 0


# -- many and large messages --


@pytest.mark.anyio
async def test_flood(options, connect):
    """More than Corosync takes at once waits for its turn, and arrives whole and in order."""
    count = 60
    async with anyio.create_task_group() as tasks:
        members = [await join(tasks, index, options, connect) for index in range(2)]

        async def talk(member) -> None:
            for number in range(count):
                await member.broadcast(b"%d %d " % (member.node.id.port, number) + bytes(PAYLOAD_BYTES_MAX - 20))

        async with anyio.create_task_group() as talking:
            for member in members:
                talking.start_soon(talk, member)
        await settle(members, b"mark")
        tasks.cancel_scope.cancel()

    assert_one_order(members, b"mark")
    for member in members:
        mine = [payload for payload in payloads(members[0]) if payload.startswith(b"%d " % member.node.id.port)]
        assert [int(payload.split(maxsplit=2)[1]) for payload in mine] == list(range(count))


def test_congestion(corosync):
    """What the daemon has no room for is sent when it has, whole and in order; that is seen here to happen."""
    libraries = ring.Libraries.load()
    refusals: list[int] = []
    messages = [b"%d " % number + bytes(200_000) for number in range(100)]
    heard: list[bytes] = []
    complete, closed = threading.Event(), threading.Event()

    class Watched:
        """The library; what it has no room for is noted. The daemon stands still until that has happened."""

        def __getattr__(self, name):
            return getattr(libraries.cpg, name)

        def cpg_mcast_joined(self, *arguments) -> int:
            if not refusals:
                corosync.pause()
            code = libraries.cpg.cpg_mcast_joined(*arguments)
            if code == ring.TRY_AGAIN:
                refusals.append(code)
                corosync.resume()
            return code

    def tell(tidings) -> None:
        if isinstance(tidings, ring.Heard):
            heard.append(tidings.data)
            if len(heard) == len(messages):
                complete.set()
        elif isinstance(tidings, ring.Closed):
            closed.set()

    place = ring.Ring(replace(libraries, cpg=Watched()), b"congestion", corosync.namespace, tell)
    for message in messages:
        place.send(message)
    arrived = complete.wait(PATIENCE_S)
    corosync.resume()
    place.close()

    assert arrived and closed.wait(PATIENCE_S)
    assert heard == messages
    assert refusals


@pytest.mark.anyio
async def test_foreign_record(options, connect):
    """A record that no sheep wrote ends the sessions that meet it; they can join again."""
    async with anyio.create_task_group() as tasks:
        members = [await join(tasks, index, options, connect) for index in range(2)]
        members[0].session._history.offer(b"garbage")
        for member in members:
            await until_lost(member)
            await member.leave()
        again = await join(tasks, 0, options, connect)
        await settle([again], b"mark")
        tasks.cancel_scope.cancel()

    assert all("not understood" in member.lost for member in members)
    assert payloads(again) == [b"mark"]


@pytest.mark.anyio
async def test_status(options):
    """An operator sees the group, the quorum and how many members there are."""
    async with anyio.create_task_group() as tasks:
        member = await join(tasks, 0, options)
        await member.broadcast(b"x")
        await until_delivered(member, b"x")
        status = await member.status()
        tasks.cancel_scope.cancel()

    assert (status["group"], status["state"], status["quorum"]) == (options.group, "alive", "yes")
    assert (status["members"], status["waits for"], status["applied"]) == (1, "nobody", 2)
