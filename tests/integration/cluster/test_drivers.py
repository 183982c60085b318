"""What all cluster drivers do for real sheep: a cluster moves from one to the other, loses contact, and is misused."""

import json
import random
import re
import socket
import subprocess
import threading
import time
import urllib.request
from contextlib import ExitStack, suppress

import pytest
from kazoo.client import KazooClient

from sheepdog.client import admin
from sheepdog.errors import SheepdogError
from sheepdog.testing.processes import services
from sheepdog.testing.processes.cluster import HOST, SheepCluster, run_python, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.service]

MiB = 1 << 20
DATA = random.Random(5).randbytes(5 * MiB)
END_S = 60.0  # for a sheep that cannot start; drivers give up after about ten seconds


@pytest.fixture
def servers():
    """What is put on it has ended when the test has."""
    with ExitStack() as stack:
        yield stack


def serving(cluster, index):
    """Whether that sheep carries out requests at this moment."""
    try:
        with cluster.connect(index, timeout_s=2.0) as connection:
            return connection.request(admin.OP_STAT_SHEEP, data_length=64).result == 0
    except SheepdogError, OSError:
        return False


def fill(cluster):
    cluster.format()
    cluster.dog("vdi", "create", "a", "8M")
    cluster.dog("vdi", "write", "a", "0", str(len(DATA)), input=DATA)


def read(cluster, node):
    return cluster.dog("vdi", "read", "a", "0", str(len(DATA)), node=node).stdout


def lasting(spec):
    """The cluster option with a session of 5 s, which outlasts a stall, for sheep whose expiry no test waits for."""
    return re.sub(r"\bttl=\d+", "ttl=5", re.sub(r"\btimeout=\d+", "timeout=5000", spec))


def driver_status(cluster, node=0):
    return json.loads(cluster.dog("cluster", "driver", "--json", node=node).stdout)


# -- one cluster, several drivers --


DRIVERS = {"zk": "zookeeper", "etcd": "etcd", "raft": "raft", "corosync": "corosync", "local": "local"}


def test_from_driver_to_driver(sheep_cluster, tmp_path, servers):
    """A cluster that was shut down starts on another driver with the same epoch and data, and tells which it is.

    A sheep of another cluster that is sent to the same place ends with a message, and changes nothing.
    """
    cluster, foreign = (
        sheep_cluster(3, setup="classic", driver="local"),
        sheep_cluster(1, setup="classic", driver="local"),
    )
    fill(cluster)
    foreign.format()
    foreign.stop(0)
    epoch = cluster.epoch(0)
    local = cluster._specs
    for kind, name in DRIVERS.items():
        cluster.dog("cluster", "shutdown")
        for sheep in cluster.sheep:
            assert sheep.process.wait(30) == 0
        specs = local if kind == "local" else services.driver_specs(kind, 3, tmp_path, servers)
        cluster._specs = list(map(lasting, specs))
        for index in range(3):
            cluster.restart(index, wait=False)
        cluster.wait_recovered()
        foreign._specs = [cluster._specs[0].partition(",self=")[0] + (",self=none" if kind == "raft" else "")]
        foreign.restart(0, wait=False)

        assert foreign.sheep[0].process.wait(END_S) == 1
        assert "joining node ctime doesn't match" in foreign.sheep[0].log_tail()
        status = driver_status(cluster, 1)
        assert (status["driver"], status["session"], len(status["members"])) == (name, "alive", 3)
        assert status["round_trip_s"] > 0 and status["status"]["members"] == 3
        assert cluster.epoch(2) == epoch
        assert [read(cluster, node) == DATA for node in range(3)] == [True] * 3


# -- contact lost --


STARTERS = {
    "zk": (services.start_zookeeper, "zk:{}/{},timeout=2000"),
    "etcd": (services.start_etcd, "etcd:{}/{},ttl=2"),
}
WITH_SERVICE = pytest.mark.parametrize("driver", list(STARTERS))
ALL = pytest.mark.parametrize(
    "driver", ["local", "zk", "etcd", "raft", pytest.param("corosync", marks=pytest.mark.soak)]
)


@WITH_SERVICE
def test_service_stops(sheep_cluster, tmp_path, servers, driver):
    """Without its coordination service no sheep serves; when it is back all are members again and nothing is lost."""
    start, spec = STARTERS[driver]
    service = start(tmp_path, servers)
    cluster = sheep_cluster(3, setup="classic", driver=spec.format(service.address, "sheepdog"))
    fill(cluster)
    service.pause()
    wait_until(lambda: not any(serving(cluster, i) for i in range(3)), "all sheep to stop serving", timeout_s=30)
    lost = cluster.dog("cluster", "driver", "--json", node=0, check=False)
    service.resume()
    cluster.wait_recovered(timeout_s=90)

    assert lost.returncode == 2 and "error" in json.loads(lost.stdout)
    assert [read(cluster, node) == DATA for node in range(3)] == [True] * 3


class Cable:
    """A way to a server that can be pulled out and plugged in again: connections stand, nothing gets through."""

    def __init__(self, address, stack):
        host, _, port = address.rpartition(":")
        self.target = (host, int(port))
        self.plugged = threading.Event()
        self.plugged.set()
        self.listener = stack.enter_context(socket.create_server((HOST, 0)))
        stack.callback(self.listener.shutdown, socket.SHUT_RDWR)
        self.address = f"{HOST}:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                near, _ = self.listener.accept()
                far = socket.create_connection(self.target)
                for source, target in ((near, far), (far, near)):
                    threading.Thread(target=self._carry, args=(source, target), daemon=True).start()

    def _carry(self, source, target):
        with suppress(OSError), source, target:
            while data := source.recv(1 << 16):
                self.plugged.wait()
                target.sendall(data)


@WITH_SERVICE
def test_partition(sheep_cluster, tmp_path, servers, driver):
    """A sheep without contact stops serving while the others continue; with contact it becomes a member again."""
    start, spec = STARTERS[driver]
    service = start(tmp_path, servers)
    cable = Cable(service.address, servers)
    cluster = sheep_cluster(3, setup="classic", driver=spec.format(cable.address, "sheepdog"))
    cluster._specs[:2] = [lasting(spec).format(service.address, "sheepdog")] * 2
    for index in range(2):
        cluster.stop(index)
        cluster.restart(index)
    fill(cluster)
    changed = bytes(MiB) + DATA[MiB:]
    cable.plugged.clear()
    wait_until(lambda: not serving(cluster, 2), "the sheep without contact to stop serving", timeout_s=30)
    wait_until(lambda: len(cluster.members(0)) == 2, "the others to go on", timeout_s=30)
    cluster.dog("vdi", "write", "a", "0", str(MiB), input=bytes(MiB), node=0)
    cable.plugged.set()
    cluster.wait_recovered(timeout_s=90)

    assert [read(cluster, node) == changed for node in range(3)] == [True] * 3


def zookeeper_password(session_id):
    """How ZooKeeper derives the password of a session from its number (``SessionTracker``, java.util.Random)."""
    seed = ((session_id ^ 0xB3415C00) ^ 0x5DEECE66D) & ((1 << 48) - 1)
    found = b""
    for _ in range(4):
        seed = (seed * 0x5DEECE66D + 0xB) & ((1 << 48) - 1)
        found += (seed >> 16).to_bytes(4, "little")
    return found


def end_session(driver, service, status):
    """The service itself ends the session that a sheep told of."""
    if driver == "zk":
        number = int(status["session"], 16)
        thief = KazooClient(service.address, client_id=(number, zookeeper_password(number)))
        thief.start()
        thief.stop()
        thief.close()
    else:
        body = json.dumps({"ID": int(status["lease"], 16)}).encode()
        with urllib.request.urlopen(f"http://{service.address}/v3/kv/lease/revoke", body, timeout=10) as answer:
            answer.read()


@WITH_SERVICE
def test_session_expires(sheep_cluster, tmp_path, servers, driver):
    """A sheep whose session the service ended is left behind, and comes back by itself as the same process.

    This holds for the oldest one too. Clients of the others see no error.
    """
    start, spec = STARTERS[driver]
    service = start(tmp_path, servers)
    cluster = sheep_cluster(3, setup="classic", driver=lasting(spec).format(service.address, "sheepdog"))
    fill(cluster)
    for victim, other in ((1, 0), (0, 2)):
        before = cluster.epoch(other)
        processes = [sheep.process.pid for sheep in cluster.sheep]
        end_session(driver, service, driver_status(cluster, victim)["status"])
        wait_until(lambda other=other, before=before: cluster.epoch(other) >= before + 2, "it to leave and come back")
        assert read(cluster, other) == DATA
        cluster.wait_recovered()

        assert [sheep.process.pid for sheep in cluster.sheep] == processes
        assert read(cluster, victim) == DATA
        cluster.dog("vdi", "create", f"after{victim}", "4M", node=victim)
        listings = [cluster.dog("vdi", "list", "-r", node=node).stdout for node in range(3)]
        assert all(f" after{victim} ".encode() in listing for listing in listings)


@ALL
def test_early_return(sheep_cluster, tmp_path, servers, driver):
    """A sheep killed and started again at once, before the others have noticed, is a member in the end.

    ZooKeeper's ends with the original's words first. It can start as soon as the others have noticed the crash.
    """
    spec = driver
    if driver == "zk":  # a busy machine needs longer to start a sheep than the 2 s that sessions last in other tests
        spec = f"zk:{services.start_zookeeper(tmp_path, servers).address}/sheepdog,timeout=20000"
    cluster = sheep_cluster(3, setup="classic", driver=spec)
    fill(cluster)
    if driver == "zk":  # the others would notice the crash before the new process is there
        cluster.pause(0)
        cluster.pause(2)
    cluster.kill(1)
    cluster.sheep[1].start(cluster._specs[1], (), sync=False)  # at once; ``restart`` would wait for ZooKeeper
    if driver == "zk":
        assert cluster.sheep[1].process.wait(30) == 1
        assert "Previous zookeeper session exist, shoot myself. Please wait for" in cluster.sheep[1].log_tail()
        cluster.resume(0)
        cluster.resume(2)
        cluster.wait_members(timeout_s=60)  # the two others, who have seen it leave
        cluster.restart(1, wait=False)
    cluster.wait_recovered(timeout_s=90)

    assert [read(cluster, node) == DATA for node in range(3)] == [True] * 3


@WITH_SERVICE
def test_two_clusters(sheep_cluster, tmp_path, servers, driver):
    """Clusters with different paths in one service never see each other, even while both change."""
    start, spec = STARTERS[driver]
    service = start(tmp_path, servers)
    one = sheep_cluster(2, setup="classic", driver=spec.format(service.address, "one"))
    one._specs[0] = lasting(one._specs[0])  # only the session of the other sheep has to expire
    one.restart(0)
    other = sheep_cluster(2, setup="classic", driver=lasting(spec).format(service.address, "other"))
    fill(one)
    one.kill(1)
    one.wait_members(timeout_s=60)
    other.format()

    assert [one.members(0), other.members(0)] == [{one.sheep[0].port}, {sheep.port for sheep in other.sheep}]
    assert b"Name" in other.dog("vdi", "list").stdout and b" a " not in other.dog("vdi", "list").stdout
    assert read(one, 0) == DATA


def test_raft_majority_dies(sheep_cluster):
    """The last of three voters serves nothing alone, and says so as soon as it does not; with the others back the data
    is there."""
    cluster = sheep_cluster(3, setup="classic", driver="raft")
    fill(cluster)
    cluster.kill(0)
    cluster.kill(1)
    killed_s = time.monotonic()

    def tells():
        asked_s = time.monotonic() - killed_s  # how long the answer takes does not count
        running = b"running" in cluster.dog("cluster", "info", node=2).stdout
        assert not running or asked_s < 3, "the others may have counted it out after 2 s"
        return not running

    wait_until(tells, "it to tell", timeout_s=30)
    listing = cluster.dog("vdi", "list", node=2, check=False)
    wait_until(lambda: not serving(cluster, 2), "the minority to stop serving", timeout_s=30)
    again = cluster.dog("vdi", "list", node=2, check=False)
    cluster.restart(0, wait=False)
    cluster.restart(1, wait=False)
    cluster.wait_recovered(timeout_s=90)

    for outcome in (listing, again):
        assert outcome.returncode == 2 and b"Waiting for other nodes" in outcome.stderr
    assert [read(cluster, node) == DATA for node in range(3)] == [True] * 3


def test_power_cut(sheep_cluster):
    """After a power cut the first sheep waits for the others for as long as it takes, and says for whom."""
    cluster = sheep_cluster(3, setup="classic", driver="raft")
    fill(cluster)
    for index in range(3):
        cluster.kill(index)
    cluster.restart(0, wait=False)
    waiting = "cannot join yet, waiting: no raft leader among"
    wait_until(lambda: waiting in cluster.sheep[0].log_tail(), "it to say that it waits", timeout_s=END_S)
    for index in (1, 2):
        cluster.restart(index, wait=False)
    cluster.wait_recovered(timeout_s=90)

    assert [read(cluster, node) == DATA for node in range(3)] == [True] * 3


def raft_list(base, servers, count):
    """Addresses of Raft servers, and the options that all sheep have."""
    base.mkdir(exist_ok=True)
    (base / "secret").write_text("secret")
    addresses = [f"{HOST}:{port}" for port in services.hold_ports(count, servers)]
    return addresses, f"timeout=2000,password-file={base}/secret"


def test_raft_join_by_any_member(tmp_path, servers):
    """A sheep that was told only of one that does not vote joins by it, and does not need it any more afterwards.

    Of a longer list only the first few vote. Who is told of several, some of them dead, joins by any.
    """
    (voter, follower, dead), options = raft_list(tmp_path, servers, 3)
    everybody = f"raft:{voter},{follower},voters=1,{options}"
    cluster = SheepCluster(3, setup="classic", driver="raft", base=tmp_path / "sheep")
    servers.callback(cluster.close)
    cluster._specs = [
        f"{everybody},self={voter}",
        f"{everybody},self={follower}",
        f"raft:{follower},self=none,{options}",
    ]
    cluster.start()
    fill(cluster)
    roles = [driver_status(cluster, node)["status"] for node in range(3)]
    cluster.kill(1)
    cluster.pause(2)
    wait_until(lambda: len(cluster.members(0)) == 1, "both to be missed")
    cluster.resume(2)
    cluster.wait_recovered()
    rejoined = read(cluster, 2)
    cluster._specs[2] = f"raft:{dead},{follower},{voter},self=none,{options}"
    cluster.restart(2)
    cluster.restart(1)

    assert [(status["role"], status["voters"]) for status in roles] == [
        (r, voter) for r in ("voter", "follower", "follower")
    ]
    assert [status["answers_at"] for status in roles] == [voter, follower, None]
    assert rejoined == DATA and [read(cluster, node) == DATA for node in range(3)] == [True] * 3


@pytest.mark.parametrize("old", ["alive", "dead"])
def test_raft_voter_replaced(tmp_path, servers, old):
    """One command gives the place of a voter to another sheep, while clients write. Afterwards the cluster survives the
    loss of yet another voter, and the old one comes back and follows, with the command line that it always had."""
    (*voters, new, stranger, another), options = raft_list(tmp_path, servers, 6)
    everybody = lasting(f"raft:{','.join(voters)},{options}")
    cluster = SheepCluster(4, setup="classic", driver="raft", base=tmp_path / "sheep")
    servers.callback(cluster.close)
    cluster._specs = [f"{everybody},self={own}" for own in voters] + [f"{everybody},self=none,listen={new}"]
    cluster.start()
    fill(cluster)
    if old == "dead":
        cluster.stop(2)
        cluster.wait_recovered()
    epoch, done, codes = cluster.epoch(0), threading.Event(), []

    def write():
        while not done.is_set():
            words = ("vdi", "write", "a", "0", str(MiB))
            codes.append(cluster.dog(*words, input=DATA[:MiB], node=len(codes) % 2, check=False).returncode)

    writer = threading.Thread(target=write)
    writer.start()
    outcome = cluster.dog("cluster", "replace-voter", voters[2], new, node=1, check=False)
    done.set()
    writer.join()
    after = cluster.epoch(0)
    status = driver_status(cluster, 3)["status"]
    refused = cluster.dog("cluster", "replace-voter", stranger, another, node=0, check=False)
    if old == "alive":
        cluster.stop(2)
        cluster.wait_recovered()
    cluster.kill(0)
    cluster.wait_recovered()
    cluster.restart(2)
    cluster.wait_recovered()
    roles = [driver_status(cluster, node)["status"]["role"] for node in (1, 2, 3)]

    assert outcome.returncode == 0 and outcome.stdout.startswith(b"The voters are "), outcome.stderr
    assert after == epoch and set(codes) == {0}, "somebody was missed, or a client saw an error"
    assert (status["role"], set(status["voters"].split(","))) == ("voter", {*voters[:2], new})
    assert refused.returncode == 2 and b"is not one of the raft voters" in refused.stderr
    assert roles == ["voter", "follower", "voter"]
    assert [read(cluster, node) == DATA for node in (1, 2, 3)] == [True] * 3


@ALL
def test_stopped_sheep_returns(sheep_cluster, driver):
    """The others drop a stopped process and continue; when it resumes, it joins again before it serves."""
    cluster = sheep_cluster(3, setup="classic", driver=driver)
    fill(cluster)
    changed = bytes(MiB) + DATA[MiB:]
    cluster.pause(1)
    cluster.wait_members(timeout_s=60)
    cluster.dog("vdi", "write", "a", "0", str(MiB), input=bytes(MiB), node=0)
    cluster.resume(1)
    # whatever it answers from the first moment on, it is not what was true before it slept
    first = cluster.dog("vdi", "read", "a", "0", str(MiB), node=1, check=False)
    cluster.wait_recovered(timeout_s=90)

    assert first.returncode != 0 or first.stdout == bytes(MiB)
    assert [read(cluster, node) == changed for node in range(3)] == [True] * 3


# -- misuse --


def start_sheep(base, index, spec, stack):
    directory = base / f"bad{index}"
    (port,) = services.hold_ports(1, stack)
    words = ["-f", "-c", spec, "-b", HOST, "-y", HOST, "-p", str(port), "-l", "dst=stdout", str(directory)]
    command = run_python("sheepdog_cli.sheep", *words)
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def outcomes(base, stack, specs):
    """Exit code and output of a sheep with each of these cluster options; all run at once."""
    processes = [start_sheep(base, index, spec, stack) for index, spec in enumerate(specs)]
    try:
        return [(process.communicate(timeout=END_S)[0].decode(), process.returncode) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def assert_refused(base, stack, expected):
    ended = outcomes(base, stack, [spec for spec, _ in expected])
    for (spec, words), (output, code) in zip(expected, ended, strict=True):
        assert code == 1, f"{spec} ended with {code}: {output}"
        assert words in output, f"{spec} said: {output}"
        assert "Traceback" not in output, output


def test_bad_options(tmp_path, servers):
    """Invalid options end the sheep with 1 and with a message that names what is wrong."""
    (tmp_path / "secret").write_text("secret")
    one, two = (f"{HOST}:{port}" for port in services.hold_ports(2, servers))
    assert_refused(
        tmp_path,
        servers,
        [
            ("zk:", "You must specify zookeeper servers"),
            ("etcd:", "no etcd endpoint"),
            ("raft:", "no raft voter"),
            (f"corosync:a,speed=1,netns={tmp_path}/none", "unknown corosync option"),
            (f"corosync:a,netns={tmp_path}/none", "cannot enter the network namespace"),
            (f"zk:{one}/", "cluster id"),
            (f"zk:{one}/../x", "is not a valid zookeeper path"),
            ("zk:127.0.0.1:port", "invalid zookeeper server"),
            (f"etcd:{one}/", "prefix"),
            (f"raft:{one},{two}", "password-file"),
            (f"raft:{one},{two},password-file={tmp_path}/secret", "several raft voters have this host's address"),
            (f"zk:{one},tls=1,ca={tmp_path}/none.pem", "cannot use the certificate files"),
            (f"etcd:{one},ca={tmp_path}/none.pem", "cannot read the certificate files"),
            (f"local:{tmp_path}/none/file", "cluster file"),
        ],
    )


def assert_waiting(base, stack, expected):
    """Sheep with these cluster options keep trying, and log these words about it."""
    processes = [start_sheep(base, index, spec, stack) for index, (spec, _) in enumerate(expected)]
    alarm = threading.Timer(END_S, lambda: [process.kill() for process in processes])
    alarm.start()
    try:
        for process, (spec, words) in zip(processes, expected, strict=True):
            said = []
            for line in process.stdout:
                said.append(line.decode())
                if "cannot join yet, waiting" in said[-1]:
                    break
            assert words in said[-1] and process.poll() is None, f"{spec} said: {''.join(said)}"
    finally:
        alarm.cancel()
        for process in processes:
            process.kill()
            process.communicate()


def test_nobody_answers(tmp_path, servers):
    """Servers that cannot be reached are waited for, and the log says which: they may start later than the sheep."""
    one, two = services.hold_ports(2, servers)
    (tmp_path / "secret").write_text("secret")
    (daemon,) = services.start_corosync(tmp_path, servers)
    daemon.stop()
    assert_waiting(
        tmp_path,
        servers,
        [
            (f"zk:{HOST}:{one},timeout=2000", f"failed to connect to zk server {HOST}:{one}"),
            (f"etcd:{HOST}:{one}", f"etcd {HOST}:{one} does not answer"),
            (f"raft:{HOST}:{one},{HOST}:{two},self=none,password-file={tmp_path}/secret", "no raft leader among"),
            (f"corosync:netns={daemon.namespace}", "corosync is not running on this host; start it"),
        ],
    )


def test_wrong_secret(tmp_path, servers):
    """Who has the wrong password is not let in, and is told so where the service says so."""
    (tmp_path / "right").write_text("secret")
    (tmp_path / "wrong").write_text("guess")
    zookeeper = services.start_zookeeper(tmp_path, servers).address
    (voter,) = services.hold_ports(1, servers)
    raft = f"raft:{HOST}:{voter},password-file={tmp_path}/right"
    with (
        SheepCluster(1, setup="classic", driver=f"zk:{zookeeper}/s,timeout=5000,auth=me:secret", base=tmp_path / "zk"),
        SheepCluster(1, setup="classic", driver=raft, base=tmp_path / "members"),
    ):
        assert_refused(tmp_path, servers, [(f"zk:{zookeeper}/s,timeout=5000,auth=me:guess", "denies access")])
        raft = f"raft:{HOST}:{voter},self=none,password-file={tmp_path}/wrong"
        assert_waiting(tmp_path, servers, [(raft, "with the same secret")])
