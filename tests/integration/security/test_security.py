"""Local access, revocation, rotation and the limits before authentication, with the real programs."""

from __future__ import annotations

import grp
import json
import os
import resource
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from sheepdog.client import orders
from sheepdog.client.connection import ConnectError, Connection
from sheepdog.client.nbd import NbdClient
from sheepdog.client.tls import Credentials, secure
from sheepdog.errors import SheepdogError
from sheepdog.model.identity import Role
from sheepdog.model.settings import HOST_CERTIFICATES
from sheepdog.testing.processes.cluster import reserve_port, wait_until
from sheepdog.testing.processes.services import missing_service
from sheepdog.toolkit import access_file
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result
from sheepdog_cli import reach
from sheepdog_cluster_raft.asking import ask
from sheepdog_cluster_raft.keyring import Keyring

pytestmark = [pytest.mark.processes]

MiB = 1 << 20
GROUP = grp.getgrgid(os.getgid()).gr_name


@pytest.fixture
def short():
    """A directory whose sockets have short paths, and which every user may enter."""
    with tempfile.TemporaryDirectory(prefix="sheep-") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


def listens(host, port):
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def nbd(address, export, certificate=None):
    context = None
    if certificate is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(certificate)
        context.load_cert_chain(certificate)
    client = NbdClient.connect(address, tls=context)
    try:
        client.go(export)
    except BaseException:
        client.close()
        raise
    return closing(client)


def plain_result(address):
    with Connection(address) as connection:
        return connection.request(Op.GET_NODE_LIST, data_length=MiB).result


def one_sheep(fresh_cluster, *options):
    """With TLS and a volume. In the options NODE stands for its certificate."""

    def prepare(cluster):
        cluster.options += tuple(word.replace("NODE", cluster.certificate(Role.NODE)) for word in options)

    cluster = fresh_cluster(1, setup="classic", driver="local", transport="tls", nbd=True, prepare=prepare)
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "disk", "4M")
    return cluster


@pytest.mark.slow
def test_switching_over(fresh_cluster):
    """A running cluster stops trusting loopback with one command. Guests stay connected, and it lasts."""
    cluster = one_sheep(fresh_cluster)
    sheep = cluster.sheep[0]
    path = sheep.directory / "nbd.sock"
    assert "'dog cluster local-access socket' prevents that" in sheep.log_tail(MiB)
    assert b"\n0 local-access " in cluster.dog("cluster", "health", "-r").stdout

    with nbd(f"{sheep.host}:{sheep.nbd_port}", "disk") as guest:
        said = cluster.dog("cluster", "local-access", "socket", "--group", GROUP).stdout.decode()
        wait_until(lambda: path.exists() and path.stat().st_mode & 0o777 == 0o660, "the NBD socket")
        guest.write(0, b"still")
    assert f"{sheep.address}: socket, NBD at {path}" in said
    assert cluster.dog("cluster", "health").stdout == b"The cluster is healthy.\n"
    for _ in range(2):
        assert plain_result(sheep.address) == Result.VER_MISMATCH
        assert not listens(sheep.host, sheep.nbd_port)
        assert (sheep.directory / "sock").stat().st_mode & 0o777 == 0o600
        cluster.stop(0)
        cluster.restart(0)
    wait_until(path.exists, "the NBD socket")
    cluster.format("-z", "20")
    assert plain_result(sheep.address) == Result.VER_MISMATCH

    cluster.dog("cluster", "local-access", "loopback")
    wait_until(lambda: listens(sheep.host, sheep.nbd_port), "the NBD port")
    assert plain_result(sheep.address) == Result.SUCCESS and not path.exists()


def test_ordinary_user_after_the_switch(fresh_cluster, tmp_path, monkeypatch):
    """Such a user cannot read the mode in the base directory, and still gets the cause and the way out."""
    cluster = one_sheep(fresh_cluster)
    (config := tmp_path / "sheep.toml").write_text(f'transport = "tls"\ndirectory = "{cluster.sheep[0].directory}"')
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(config))
    monkeypatch.setattr(access_file, "read_state_file", Mock(side_effect=PermissionError))
    reach.opener()(cluster.address()).close()

    cluster.dog("cluster", "local-access", "socket")

    with pytest.raises(ConnectError, match="local access is by socket; run it as root"):
        reach.opener()(cluster.address())


def test_revocation(fresh_cluster, short):
    """A revoked certificate loses its connections on every listener and gets no new ones, also after a restart."""
    address = f"unix:{short}/nbd"
    cluster = one_sheep(fresh_cluster, "--nbd", f"{address},tls-cert=NODE,tls-key=NODE,tls-ca=NODE")
    stolen, lost, other = (str(short / f"{name}.pem") for name in ("stolen", "lost", "other"))
    for path in (stolen, lost, other):
        cluster.dog(
            "cluster", "certificate", "client", "--authority", str(cluster.base / "authority.pem"), path, "disk"
        )

    def connect(path):
        return Connection(cluster.address(), connect=secure(Credentials(path)))

    def refused(path):
        with pytest.raises(SheepdogError), connect(path) as connection:
            connection.request(Op.FLUSH_VDI)
        with pytest.raises(SheepdogError):
            nbd(address, "disk", path)

    with connect(stolen) as wire, nbd(address, "disk", stolen) as thief, nbd(address, "disk", other) as guest:
        wire.request(Op.FLUSH_VDI)
        cluster.dog("cluster", "revoke", stolen, "--name", "lost")
        for use in (lambda: wire.request(Op.FLUSH_VDI), thief.flush):
            with pytest.raises(SheepdogError):
                use()
        guest.flush()
    refused(lost)
    cluster.stop(0)
    cluster.restart(0)
    wait_until((short / "nbd").exists, "the NBD socket")
    with nbd(address, "disk", other):
        refused(stolen)
    wait_until(lambda: len(json.loads(cluster.dog("cluster", "revoke", "--json").stdout)) == 2, "the list")
    for words, message in (
        ((cluster.certificate(Role.NODE),), "contact a sheep that uses another one"),
        ((str(cluster.base / "authority.pem"),), "is a certificate authority"),
        ((str(short / "none"),), "cannot read the certificate"),
        (("--host", "192.0.2.1"), "has no certificate on record for 192.0.2.1"),
    ):
        done = cluster.dog("cluster", "revoke", *words, check=False)
        assert done.returncode and message in done.stderr.decode()


@pytest.mark.slow
def test_qemu_with_a_split_certificate(fresh_cluster, short, qemu):
    """QEMU takes the files that ``split`` writes."""
    with reserve_port() as holder:
        port = holder.getsockname()[1]
        cluster = one_sheep(fresh_cluster)
        authority, server = ("--authority", str(cluster.base / "authority.pem")), str(short / "server.pem")
        cluster.dog("cluster", "certificate", "node", *authority, server, "--host", "127.0.0.1")
        cluster.dog("cluster", "certificate", "client", *authority, str(short / "c.pem"), "disk")
        said = cluster.dog("cluster", "certificate", "split", str(short / "c.pem"), str(short / "qemu")).stdout.decode()
        cluster.stop(0)
        cluster.options += ("--nbd", f"127.0.0.1:{port},tls-cert={server},tls-key={server},tls-ca={server}")
        cluster.restart(0)
        wait_until(lambda: listens("127.0.0.1", port), "the NBD port")
        image = f"driver=nbd,host=127.0.0.1,port={port},export=disk,tls-creds=tls0"
        command = ["qemu-io", "--object", said.split()[1], "--image-opts", image, "-c", "write -P 65 0 512"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert cluster.dog("vdi", "read", "disk", "0", "2").stdout == b"AA"
    assert (short / "qemu" / "client-key.pem").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_strangers_under_a_memory_cap(fresh_cluster, short):
    """Floods of unauthenticated connections on every listener stay within a fixed amount of memory, and a client that
    comes after them is served."""
    with ExitStack() as stack:
        web, objects, metrics = (stack.enter_context(reserve_port()).getsockname()[1] for _ in range(3))
        options = ("--web", str(web), "-r", f"host=127.0.0.1,port={objects},s3", "--metrics", str(metrics))
        cluster = one_sheep(fresh_cluster, "--local-access", "socket", *options)
        sheep = cluster.sheep[0]
        status = Path(f"/proc/{sheep.process.pid}/status")

        def kib(field):
            return int(status.read_text().partition(f"{field}:")[2].split()[0])

        before = kib("VmHWM")
        resource.prlimit(sheep.process.pid, resource.RLIMIT_DATA, (kib("VmData") * 1024 + 400 * MiB,) * 2)
        write = Request(Op.WRITE_OBJ, flags=Flag.WRITE, data_length=64 * MiB).pack()
        header = b"GET / HTTP/1.1\r\nLong: "
        for family, address, start, count, size in (
            (socket.AF_INET, (sheep.host, sheep.port), write, 12, 32 * MiB),
            (socket.AF_INET, (sheep.host, sheep.port), b"\x16\x03\x01\x10\0", 280, 0),
            (socket.AF_UNIX, str(sheep.directory / "nbd.sock"), b"\0\0\0\1", 280, 0),
            *((socket.AF_INET, ("127.0.0.1", port), header, 8, 32 * MiB) for port in (web, objects, metrics)),
        ):
            for _ in range(count):
                stream = stack.enter_context(socket.socket(family))
                stream.connect(address)
                with suppress(ConnectionError):
                    stream.sendall(start + b"a" * size)

        with nbd(f"unix:{sheep.directory}/nbd.sock", "disk") as guest:
            guest.write(0, b"served")
        assert cluster.dog("vdi", "read", "disk", "0", "6").stdout == b"served"
        assert kib("VmHWM") - before < 160 * 1024
        assert "too many handshakes are pending" in sheep.log_tail(MiB)


class Hosts:
    """Hosts that ``sheep init`` and ``sheep join`` set up, each at a loopback address of its own."""

    def __init__(self, base, port, raft_port):
        self.base, self.port, self.raft_port = base, port, raft_port

    def etc(self, host):
        return self.base / f"etc{host}"

    def run(self, host, program, *words, code=0):
        environment = {**os.environ, "SHEEPDOG_CONFIG": str(self.etc(host) / "sheep.toml")}
        command = [Path(sys.executable).with_name(program), *map(str, words)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert code is None or done.returncode == code, (words, done.stdout, done.stderr)
        return done.stdout + done.stderr

    def set_up(self, host, *words):
        place = ("--address", f"127.0.0.{host}", "--port", self.port, "--directory", self.base / f"data{host}")
        return self.run(host, "sheep", *words, "--yes", "--no-service", "--nbd-group", GROUP, *place)

    def pid(self, host):
        with socket.socket(socket.AF_UNIX) as stream, suppress(OSError):
            stream.connect(str(self.base / f"data{host}" / "sock"))
            return struct.unpack("3i", stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        return None

    def wait_members(self, count):
        def there():
            return self.run(1, "dog", "node", "list", "-r", code=None).count(f":{self.port} ") == count

        wait_until(there, f"{count} members", timeout_s=120)


@contextmanager
def guest_at(address):
    """Writes and verifies until the block ends; any error fails the test."""
    stop, errors = threading.Event(), []

    def work(client):
        try:
            for number in range(1 << 30):
                client.write(0, b"%08d" % number)
                assert client.read(0, 8) == b"%08d" % number
                if stop.wait(0.05):
                    return
        except Exception as error:
            errors.append(error)

    with nbd(address, "disk") as client:
        thread = threading.Thread(target=work, args=(client,))
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        client.write(0, b"the end.")
    assert errors == []


@pytest.fixture
def hosts(short):
    with reserve_port() as data, reserve_port() as raft:
        made = Hosts(short, data.getsockname()[1], raft.getsockname()[1])
        try:
            yield made
        finally:
            for pid in filter(None, map(made.pid, (1, 2, 3))):
                os.kill(pid, signal.SIGKILL)
            wait_until(lambda: not any(map(made.pid, (1, 2, 3))), "the end of the sheep")


def as_another_user(*words):
    """The exit code of a program that runs as an unprivileged user."""
    return subprocess.run(words, user=65534, group=65534, extra_groups=[], capture_output=True, check=False).returncode


@pytest.mark.slow
def test_hosts_with_sockets(hosts, qemu):
    """Hosts with local access by socket keep other users out, rotate both secrets under a guest while one of them is
    away, take that one back, and retire it."""
    if os.geteuid() != 0:
        missing_service("it needs root to act as another user")
    said = hosts.set_up(1, "init", "--local-access", "socket", "--driver", f"raft:{hosts.raft_port}", "--copies", "2")
    for host in (2, 3):
        hosts.set_up(host, "join", said.split("sheep join ")[1].split()[0])
    hosts.run(1, "dog", "vdi", "create", "disk", "4M")
    uri = f"nbd+unix:///disk?socket={hosts.etc(2)}/nbd.sock"
    assert f"nbd+unix:///NAME?socket={hosts.etc(1)}/nbd.sock" in said
    assert subprocess.run(["qemu-img", "info", uri], capture_output=True, check=False).returncode == 0
    assert as_another_user("qemu-img", "info", uri) == 1
    assert plain_result(f"127.0.0.2:{hosts.port}") == Result.VER_MISMATCH
    assert not listens("127.0.0.9", hosts.raft_port)

    kept, stolen, thief = hosts.base / "kept.pem", hosts.base / "stolen.pem", hosts.base / "thief.pem"
    for path in (kept, stolen):
        hosts.run(1, "dog", "cluster", "certificate", "administrator", path)
    old_secret = (hosts.etc(1) / "secret").read_text().strip()
    os.kill(hosts.pid(3), signal.SIGTERM)
    hosts.wait_members(2)
    with guest_at(f"unix:{hosts.etc(2)}/nbd.sock"):
        hosts.run(1, "dog", "cluster", "rotate", "authority", "--prepare")
        hosts.run(1, "dog", "cluster", "certificate", "renew", "--authority", hosts.etc(1) / "authority.pem.next", kept)
        hosts.run(1, "dog", "vdi", "list", "--certificate", kept)
        hosts.run(1, "dog", "cluster", "rotate", "authority")
        hosts.run(2, "dog", "cluster", "rotate", "secret")
    shutil.copy(stolen, thief)
    with open(thief, "a") as file:  # the certificate of the new authority is public
        file.write(
            "-----BEGIN CERTIFICATE" + (hosts.etc(2) / "node.pem").read_text().split("-----BEGIN CERTIFICATE")[2]
        )
    for host in (1, 2):
        assert sorted(path.name for path in hosts.etc(host).glob("[as][ue]*")) == ["authority.pem", "secret"]
        assert (hosts.etc(host) / "node.pem").read_text().count("BEGIN CERTIFICATE") == 2
        hosts.run(host, "dog", "vdi", "list", "--certificate", kept)
        assert "not issued by the authority" in hosts.run(host, "dog", "vdi", "list", "--certificate", thief, code=2)
        assert ask(f"127.0.0.{host}:{hosts.raft_port}", Keyring(old_secret)) is None

    hosts.run(3, "sheep", "join", "--new-keys", hosts.run(2, "sheep", "init", "--show-token").strip())
    hosts.run(3, "sheep", "--config", hosts.etc(3) / "sheep.toml")
    hosts.wait_members(3)

    key = Credentials(str(hosts.etc(3) / "node.pem")).key

    def announced():
        with Connection(f"unix:{hosts.base}/data1/sock") as connection:
            return key in str(orders.settings(connection.request, HOST_CERTIFICATES))

    wait_until(announced, "the new certificate of the third host")
    assert "-f to revoke" in hosts.run(1, "dog", "cluster", "revoke", "--host", "127.0.0.3", code=1)
    said = hosts.run(1, "dog", "cluster", "revoke", "-f", "--host", "127.0.0.3")
    assert "dog cluster rotate authority" in said and "dog cluster rotate secret" in said
    hosts.wait_members(2)
    assert hosts.run(1, "dog", "vdi", "read", "disk", "0", "8") == "the end."
