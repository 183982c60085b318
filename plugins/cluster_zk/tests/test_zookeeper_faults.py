"""What only the ZooKeeper driver can get wrong: sessions, connections, the queue, the options."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from contextlib import ExitStack

import anyio
import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError

from sheepdog.api import ConfigError, Joined, SessionLost
from sheepdog.testing.certificates import Authority
from sheepdog.testing.kits.cluster import (
    PATIENCE_S,
    assert_one_order,
    assert_sound,
    kit_node,
    left,
    payloads,
    settle,
    start_members,
    until_joined,
    until_left,
)
from sheepdog.testing.kits.cluster_worker import SessionMember, driver_cluster
from sheepdog.testing.kits.service import rejoin, until_dead
from sheepdog.testing.processes import services
from sheepdog_cluster_zk.driver import ZookeeperDriver, _member_fields, member_name
from sheepdog_cluster_zk.options import ZookeeperOptions

pytestmark = pytest.mark.service

COUNTER = itertools.count()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def root() -> str:
    return f"/faults/{next(COUNTER)}"


@pytest.fixture
def cluster(zookeeper, root):
    return driver_cluster(
        "sheepdog_cluster_zk", f"{zookeeper.address}{root},timeout=3000", backend="uvloop", pause_s=4.0
    )


@pytest.fixture
def own_server(tmp_path):
    """A server that the test may stop and restart."""
    with ExitStack() as stack:
        yield services.start_zookeeper(tmp_path, stack)


@pytest.fixture
def client(zookeeper):
    """Another client of the server, to look and to meddle."""
    client = KazooClient(zookeeper.address)
    client.start()
    yield client
    client.stop()
    client.close()


async def wait_for(holds, within_s: float = PATIENCE_S) -> None:
    with anyio.fail_after(within_s):
        while not holds():
            await anyio.sleep(0.02)


# -- options --


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a", (("a:2181",), "/sheepdog", 30.0)),
        ("a:1,b:2", (("a:1", "b:2"), "/sheepdog", 30.0)),
        ("a:1,b:2/x/y", (("a:1", "b:2"), "/x/y", 30.0)),
        ("a:1,b:2,timeout=3000", (("a:1", "b:2"), "/sheepdog", 3.0)),
        ("[::1]:5/c,timeout=3000", (("[::1]:5",), "/c", 3.0)),
        ("[::1]", (("[::1]:2181",), "/sheepdog", 30.0)),
        ("a:1//x//y/", (("a:1",), "/x/y", 30.0)),
    ],
)
def test_options(text, expected):
    """Servers, path and session time, with the defaults of the original."""
    options = ZookeeperOptions.parse(text)

    assert (options.servers, options.root, options.timeout_s) == expected


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("", "You must specify zookeeper servers"),
        (",timeout=5000", "You must specify zookeeper servers"),
        ("/x", "You must specify zookeeper servers"),
        ("a:b", "invalid zookeeper server"),
        ("a:1,b:65536", "invalid zookeeper server"),
        ("::1", "invalid zookeeper server"),
        (":1", "invalid zookeeper server"),
        ("a:1/../x", "is not a valid zookeeper path"),
        ("a:1/x/./y", "is not a valid zookeeper path"),
        ("a:1/x\x01", "is not a valid zookeeper path"),
        ("a:1/zookeeper", "is not a valid zookeeper path"),
        ("a:1,timeout=abc", "Invalid parameter for timeout"),
        ("a:1,timeout=5", "Invalid parameter for timeout"),
        ("a:1,speed=5", "unknown zookeeper option"),
        ("a:1/", "cluster id"),
        ("a:1,timeout=5000,b:1", "before the options"),
        ("a:1,auth=me", "user:password"),
        ("a:1,auth-file=/none", "cannot read"),
        ("a:1,tls=yes", "0 or 1"),
        ("a:1,ca=/c", "tls=1"),
        ("a:1,verify=0", "tls=1"),
        ("a:1,tls=1,cert=/c", "together"),
    ],
)
def test_options_refused(text, match):
    """What cannot be understood is a ConfigError that says so."""
    with pytest.raises(ConfigError, match=match):
        ZookeeperOptions.parse(text)


def test_auth_file(tmp_path):
    """Credentials can be kept off the command line, and TLS files may have slashes in their names."""
    (tmp_path / "auth").write_text("me:secret\n")
    options = ZookeeperOptions.parse(f"a:1/c,auth-file={tmp_path}/auth,tls=1,ca=/etc/ca.pem,verify=0")

    assert (options.auth, options.tls, options.ca, options.verify) == ("me:secret", True, "/etc/ca.pem", False)
    assert options.root == "/c"


# -- sessions --


@pytest.mark.anyio
async def test_early_return(cluster):
    """Who returns before its old session has expired is told to wait, in the original's words; then it may join."""
    async with cluster as cluster:
        first = await cluster.spawn(kit_node(0))
        victim = await cluster.spawn_killable(kit_node(1))
        await victim.kill()
        with pytest.raises(ConfigError, match=r"Previous zookeeper session exist.*wait for 3 seconds"):
            await cluster.spawn(victim.node)
        await until_left(first, victim.node)
        again = await cluster.spawn(victim.node)
        await settle([first, again], b"mark")

        assert_sound(first.seen)


@pytest.mark.anyio
@pytest.mark.parametrize("victim_index", [0, 1])
async def test_expiry(cluster, zookeeper, victim_index):
    """A session that the ensemble dropped is lost at once; its owner can join again under the same identity.

    This holds for the oldest member, who does the housekeeping, as for any other.
    """
    async with cluster as cluster:
        members = [await cluster.spawn(kit_node(i)) for i in range(2)]
        await settle(members, b"before")
        victim, other = members[victim_index], members[1 - victim_index]
        # The victim reconnects only after the thief has closed the session, or it could recover the session.
        stolen, handler = threading.Event(), victim.session._client.handler
        connect = handler.create_connection
        handler.create_connection = lambda *args, **options: (stolen.wait(PATIENCE_S), connect(*args, **options))[1]
        thief = KazooClient(zookeeper.address, client_id=victim.session._client.client_id)
        thief.start()
        thief.stop()
        thief.close()
        stolen.set()
        await until_left(other, victim.node)
        await victim.until(lambda: victim.lost, PATIENCE_S)
        alive = await victim.alive()
        with pytest.raises(SessionLost):
            await victim.broadcast(b"ghost")
        again = await cluster.spawn(victim.node)
        await settle([other, again], b"mark")

        assert not alive
        assert left(other, victim.node) == 1 and payloads(other) == [b"before", b"mark"]
        assert_sound(other.seen)


@pytest.mark.anyio
async def test_event_loop_that_hangs(cluster):
    """A member whose event loop waits for a dead disk leaves, although its other threads run.

    It detects that when it resumes.
    """
    async with cluster as cluster:
        other = await cluster.spawn(kit_node(0))
        victim = await cluster.spawn_killable(kit_node(1))
        await settle([other, victim], b"before")
        async with anyio.create_task_group() as tasks:
            begun = time.monotonic()
            tasks.start_soon(victim.hang, 3 * cluster.detection_s)
            await until_left(other, victim.node)
            took_s = time.monotonic() - begun
        await victim.until(lambda: victim.lost, PATIENCE_S)

        assert took_s < 2 * cluster.detection_s
        assert left(other, victim.node) == 1
        assert_sound(other.seen)


@pytest.mark.anyio
async def test_silent_server(own_server):
    """A server that takes connections and does not answer, as one does that is just starting, costs no session."""
    options = f"{own_server.address}/x,timeout=20000"
    async with driver_cluster("sheepdog_cluster_zk", options, backend="uvloop", pause_s=20) as cluster:
        member = await cluster.spawn(kit_node(0))
        await settle([member], b"before")
        own_server.stop()
        with socket.create_server(("127.0.0.1", own_server.port)) as silent:
            connection, _ = await anyio.to_thread.run_sync(silent.accept)
        with connection:
            own_server.start()
            await anyio.to_thread.run_sync(own_server.wait)
            serving_s = time.monotonic()
            await settle([member], b"mark")
            took_s = time.monotonic() - serving_s

        assert took_s < 10, f"the member tried the next time after {took_s:.1f} s"


@pytest.mark.anyio
async def test_server_without_a_leader(tmp_path):
    """The answers of a partitioned server prove nothing, because the others may have expired its clients.

    Here it keeps answering for ten ticks, which are two seconds.
    """
    with ExitStack() as stack:
        servers = await anyio.to_thread.run_sync(services.start_zookeeper_ensemble, tmp_path, stack)
        with anyio.fail_after(PATIENCE_S):
            while not (follower := next((one for one in servers if b"Mode: follower" in one._ask(b"srvr")), None)):
                await anyio.sleep(0.02)
        driver = ZookeeperDriver(ZookeeperOptions((follower.address,), "/x", 1.8))
        async with anyio.create_task_group() as tasks:
            member = await rejoin(tasks, driver, kit_node(0))  # the first writes of a new ensemble are slow
            await settle([member], b"mark")
            await anyio.sleep(0.5)  # nothing has changed for a while, so there is nothing that it must write
            for server in servers:
                if server is not follower:
                    server.pause()
            alive_s = await until_dead(member)
            tasks.cancel_scope.cancel()

    assert alive_s < 1.8


# -- the queue --


@pytest.mark.anyio
async def test_collection(zookeeper, root, client):
    """Entries that all members have read are removed from the ensemble, and later joiners have the right view."""
    driver = ZookeeperDriver(ZookeeperOptions((zookeeper.address,), root, 4.0, collect_interval=20))
    async with anyio.create_task_group() as tasks:
        members = await start_members(tasks, 3, lambda: driver)
        await members[1].update(kit_node(1, space=5))
        await members[0].leave()  # another one becomes the oldest
        reader = f"{root}/member/{member_name(kit_node(2))}"
        for i in range(200):
            await members[1].broadcast(b"%d" % i)
            if i == 149:  # heartbeats carry the positions, and only later entries start another collection
                await wait_for(lambda: _member_fields(client.get(reader)[0])[1] >= 150)
        await wait_for(lambda: len(client.get_children(f"{root}/queue")) < 120)
        late = SessionMember(kit_node(3))
        await late.start(tasks, driver, b"")
        await settle([members[1], members[2], late], b"mark")
        tasks.cancel_scope.cancel()

    assert late.seen[0] == Joined(kit_node(3), b"", (kit_node(1, space=5), kit_node(2), kit_node(3)))
    assert payloads(members[2]) == [*(b"%d" % i for i in range(200)), b"mark"]
    assert_one_order([members[1], members[2], late], b"mark")


@pytest.mark.anyio
async def test_leaves_and_joins_across_collections(zookeeper, root):
    """Joins that race collections never miss or repeat anything."""
    driver = ZookeeperDriver(ZookeeperOptions((zookeeper.address,), root, 4.0, collect_interval=5))
    async with anyio.create_task_group() as tasks:
        first = SessionMember(kit_node(0))
        await first.start(tasks, driver, b"")
        for i in range(12):
            member = SessionMember(kit_node(1 + i % 3))
            async with anyio.create_task_group() as racing:
                racing.start_soon(member.start, tasks, driver, b"")
                for j in range(6):
                    await first.broadcast(b"%d %d" % (i, j))
            await settle([first, member], b"mark %d" % i)
            assert_one_order([first, member], b"mark %d" % i)
            await member.leave()
        tasks.cancel_scope.cancel()

    assert_sound(first.seen)


@pytest.mark.anyio
async def test_foreign_entry(cluster, root, client):
    """An entry that no sheep wrote ends the sessions that meet it."""
    async with cluster as cluster:
        member = await cluster.spawn(kit_node(0))
        client.create(f"{root}/queue/", b"garbage", sequence=True)
        await member.until(lambda: member.lost, PATIENCE_S)

        assert "not understood" in member.lost


@pytest.mark.anyio
async def test_digest(zookeeper, root, client):
    """With auth= other users cannot access the cluster, and a wrong password gets an error."""
    mine = ZookeeperDriver(ZookeeperOptions((zookeeper.address,), f"/secret{root}", 10.0, auth="me:secret"))
    other = ZookeeperDriver(ZookeeperOptions((zookeeper.address,), f"/secret{root}", 10.0, auth="me:guess"))
    async with anyio.create_task_group() as tasks:
        member = SessionMember(kit_node(0))
        await member.start(tasks, mine, b"")
        await settle([member], b"mark")
        with pytest.raises(ConfigError, match="denies access"):
            await SessionMember(kit_node(1)).start(tasks, other, b"")
        with pytest.raises(NoAuthError):
            client.get_children(f"/secret{root}/queue")
        tasks.cancel_scope.cancel()

    assert payloads(member) == [b"mark"]


class OtherDigests(services.ZookeeperServer):
    """A server that keeps passwords as SHA-256."""

    def command(self) -> list[str]:
        java, *arguments = super().command()
        return [java, "-Dzookeeper.DigestAuthenticationProvider.digestAlg=SHA-256", *arguments]


@pytest.mark.anyio
async def test_digest_of_another_kind(tmp_path):
    """With any digest algorithm of the ensemble, only the creator can access the cluster's znodes."""
    with ExitStack() as stack:
        server = OtherDigests(tmp_path / "zookeeper", *services.hold_ports(1, stack))
        await anyio.to_thread.run_sync(services.start_all, [server], stack)
        driver = ZookeeperDriver(ZookeeperOptions((server.address,), "/x", 4.0, auth="me:secret"))
        async with anyio.create_task_group() as tasks:
            members = await start_members(tasks, 2, lambda: driver)
            await settle(members, b"mark")
            stranger = KazooClient(server.address, auth_data=[("digest", "me:guess")])
            stranger.start()
            with pytest.raises(NoAuthError):
                stranger.get_children("/x/queue")
            stranger.stop()
            stranger.close()
            tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_server_not_verified(tmp_path):
    """With ``verify=0`` any server certificate is accepted, and the connection is still encrypted."""
    authority, stranger = Authority(tmp_path / "authority"), Authority(tmp_path / "stranger")
    cert, key = authority.issue("sheep")
    with ExitStack() as stack:
        tls = services.Tls(authority.ca, *authority.issue("server", "127.0.0.2"))
        server = await anyio.to_thread.run_sync(lambda: services.start_zookeeper(tmp_path, stack, tls=tls))
        text = f"{server.address},timeout=4000,tls=1,ca={stranger.ca},cert={cert},key={key},verify=0"
        async with ZookeeperDriver(ZookeeperOptions.parse(text)).join(kit_node(0), b"") as session:
            assert session.alive()


@pytest.mark.anyio
@pytest.mark.parametrize("name", ["none.pem", "empty.pem"])
async def test_bad_certificate_file(tmp_path, name):
    """A certificate file that is not there, or holds no certificate, is named before anything is tried."""
    (tmp_path / "empty.pem").write_text("")
    driver = ZookeeperDriver(ZookeeperOptions(("127.0.0.1:1",), tls=True, ca=str(tmp_path / name)))
    with pytest.raises(ConfigError, match=f"cannot use the certificate files.*{name}"):
        async with driver.join(kit_node(0), b""):
            pass


@pytest.mark.anyio
async def test_status_and_names(cluster, root, client):
    """Member znodes have the names that operators know, and the status tells the granted session time."""
    async with cluster as cluster:
        member = await cluster.spawn(kit_node(0))
        await until_joined(member, kit_node(0))
        status = await member.status()

        assert client.get_children(f"{root}/member") == ["IPv4 ip:127.0.0.1 port:7000"]
        assert status["timeout_ms"] == 3000 and status["state"] == "alive"


@pytest.mark.anyio
async def test_granted_time(zookeeper, root):
    """The driver goes by the session time that the ensemble grants, not by the one it asked for."""
    driver = ZookeeperDriver(ZookeeperOptions((zookeeper.address,), root, 100.0))
    async with driver.join(kit_node(0), b"") as session:
        status = await session.status()

    assert status["timeout_ms"] == 20000
    assert driver.detection_s == 31.0
