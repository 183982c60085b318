"""A cluster of real sheep processes, for integration tests, examples and measurements.

``SheepCluster`` starts as many ``sheep`` as asked, each with a directory, a port and a zone of its own, and can kill,
stop, pause and restart them. It uses no fixed delays: every wait polls until a deadline, and fails at once with the end
of the log if a process exits.

There are two setups. ``classic``, the default, uses the local driver, plain TCP and ``-n``; all sheep start together
and the cluster is formatted afterwards. ``init`` is what ``sheep init`` and ``sheep join`` make: Raft with its default
timeouts, TLS, durable writes and NBD; the first sheep is formatted alone, and the others join one by one.
SHEEPDOG_TEST_SETUP chooses the setup unless the caller does.

Cluster driver, store and redundancy are taken from SHEEPDOG_TEST_CLUSTER (local, raft, zk, etcd, corosync),
SHEEPDOG_TEST_STORE (plain, tree) and SHEEPDOG_TEST_REDUNDANCY (copies, ec) unless the caller names them; the test
matrix sets these. With SHEEPDOG_TEST_JOURNAL (a size, such as 64M) each sheep has a write journal, unless its options
say something about one; with SHEEPDOG_TEST_DISKS (a number) each has so many directories for its objects, unless the
caller names them; with SHEEPDOG_TEST_SYNC=1 all writes are synchronous; with SHEEPDOG_TEST_TRANSPORT=tls sheep speak
TLS to each other and to clients.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any

from sheepdog.client import admin
from sheepdog.client.connection import Connection, open_socket
from sheepdog.client.tls import secure
from sheepdog.errors import SheepdogError
from sheepdog.model.epochs import EPOCH_LOG_HEAD_BYTES
from sheepdog.model.identity import Identity, Role
from sheepdog.testing.processes.network import Network
from sheepdog.testing.processes.raft_hosts import RaftHosts
from sheepdog.testing.processes.sheep import HOST as HOST
from sheepdog.testing.processes.sheep import LOG_TAIL_BYTES as LOG_TAIL_BYTES
from sheepdog.testing.processes.sheep import START_S as START_S
from sheepdog.testing.processes.sheep import ClusterFailure as ClusterFailure
from sheepdog.testing.processes.sheep import Sheep as Sheep
from sheepdog.testing.processes.sheep import reserve_port as reserve_port
from sheepdog.testing.processes.sheep import run_python as run_python
from sheepdog.toolkit.filestore.disk import PACKS
from sheepdog.toolkit.pki.credentials import Credentials
from sheepdog.toolkit.textfiles import write_text
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

RESUME_S = 10.0  # that a cluster may take to serve again when its last member is back

POLL_S = 0.05
SETUPS = {"classic": ("local", "tcp"), "init": ("raft", "tls")}
"""The default driver and transport of each setup."""

PACKS_TESTING = "sheepdog_store_packs.testing"
COMMIT_S = 10.0
_SHARD_NAME = re.compile(r"([0-9a-f]{16})(?:_(\d+))?")


def wait_until(true: Callable[[], bool], what: str, *, timeout_s: float = START_S) -> None:
    """Waits until ``true()`` returns True.

    :raises ClusterFailure: it did not before the deadline.
    """
    deadline = time.monotonic() + timeout_s
    while not true():
        if time.monotonic() > deadline:
            raise ClusterFailure(f"waited {timeout_s:.0f} s for {what}")
        time.sleep(POLL_S)


class SheepCluster:
    """Several sheep as processes on this machine. Use it in a ``with`` block: whatever happens, nothing is left.

    :param count: how many sheep; ``gateways`` of them, the last ones, store nothing.
    :param zones: zone of each sheep; 0, 1, 2 ... by default.
    :param driver: ``local``, ``raft``, ``zk``, ``etcd``, ``corosync``, or a whole ``sheep -c`` argument containing a
        colon.
    :param store: store layout that ``format`` asks for.
    :param redundancy: what ``format`` asks for with ``-c``: ``3``, ``2:1``, or ``copies`` and ``ec`` for what fits;
        ``ec`` means copies where there are fewer than three zones.
    :param copies: how many ``copies`` means, at most one for each zone.
    :param nbd: each sheep serves NBD too; always so with the setup ``init``.
    :param nvme: each sheep serves NVMe too, with these settings of ``sheep --nvme``; empty for none.
    :param sync: writes are durable; always so with the setup ``init``.
    :param options: further words of each sheep's command line.
    :param thin: ``format`` makes a thin cluster. By default SHEEPDOG_TEST_KIND decides, or else the setup.
    :param disks: further directories of each sheep's PATH; as many as SHEEPDOG_TEST_DISKS says by default.
    :param ports: of each sheep, where stored data was made with them; free ones by default.
    :param transport: ``tcp``, or ``tls`` with certificates that are made here.
    :param base: directory for everything; a temporary one that is removed at the end by default.
    :param network: each sheep runs in a network namespace of its own, so that they can be cut off.
    :param start_s: until when all must be members; dozens of them need more time.
    :param setup: ``classic`` or ``init``. With ``init`` only the first sheep runs until ``format`` or ``grow``.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        gateways: int = 0,
        zones: Sequence[int] | None = None,
        driver: str | None = None,
        store: str | None = None,
        redundancy: str | None = None,
        copies: int = 3,
        nbd: bool = False,
        sync: bool = False,
        options: Sequence[str] = (),
        disks: Sequence[Sequence[Path]] | None = None,
        ports: Sequence[int] = (),
        transport: str | None = None,
        base: Path | None = None,
        network: Network | None = None,
        start_s: float = START_S,
        setup: str | None = None,
        thin: bool | None = None,
        nvme: str | None = None,
    ) -> None:
        """:raises OSError: one of ``ports`` is in use."""
        self.setup = setup or os.environ.get("SHEEPDOG_TEST_SETUP", "classic")
        kind = os.environ.get("SHEEPDOG_TEST_KIND", "thin" if self.setup == "init" else "classic")
        self.thin = kind == "thin" if thin is None else thin
        default_driver, default_transport = SETUPS[self.setup]
        self.driver = driver or os.environ.get("SHEEPDOG_TEST_CLUSTER", default_driver)
        transport = transport or os.environ.get("SHEEPDOG_TEST_TRANSPORT")
        self._clients_use_tls = transport == "tls"  # after ``sheep init``, clients on a sheep's own host do not
        nbd = nbd or self.setup == "init"
        self.store = store or os.environ.get("SHEEPDOG_TEST_STORE", "plain")
        storing = len(set((zones or range(count))[: count - gateways]))
        self.redundancy = redundancy or os.environ.get("SHEEPDOG_TEST_REDUNDANCY", "copies")
        if self.redundancy == "copies" or (self.redundancy == "ec" and storing < 3):
            self.redundancy = str(max(1, min(copies, storing)))
        elif self.redundancy == "ec":
            self.redundancy = "2:1" if storing < 6 else "4:2"
        self.options = tuple(options)
        journal = os.environ.get("SHEEPDOG_TEST_JOURNAL")
        if journal and "-j" not in self.options:
            self.options += ("-j", f"size={journal}")
        self.network = network
        self.start_s = start_s
        self.sync = sync or self.setup == "init" or os.environ.get("SHEEPDOG_TEST_SYNC") == "1"
        self._owns_base = base is None
        self.base = Path(tempfile.mkdtemp(prefix="sheep-")) if base is None else base
        self.base.mkdir(parents=True, exist_ok=True)
        self.credentials: Credentials | None = None
        """The certificate that clients present to sheep with TLS."""
        if (transport or default_transport) == "tls" and "--transport" not in options:
            self._make_certificates()
        self._services = ExitStack()
        self._specs: list[str] = []
        self._raft: RaftHosts | None = None
        self._remembered: Callable[[int], bool] | None = None
        self.sheep: list[Sheep] = []
        try:
            for index in range(count):
                zone = index if zones is None else zones[index]
                directory = self.base / f"sheep{index}"
                port = ports[index] if ports else 0
                host, command = (HOST, ()) if network is None else (network.host(index), network.command(index))
                gateway = index >= count - gateways
                self.sheep.append(
                    Sheep(
                        index,
                        directory,
                        zone=zone,
                        nbd=nbd,
                        gateway=gateway,
                        port=port,
                        host=host,
                        command=command,
                        nvme=nvme,
                    )
                )
            if disks is None:
                names = [f"disk{number}" for number in range(int(os.environ.get("SHEEPDOG_TEST_DISKS", "0")))]
                disks = [[sheep.directory / name for name in names] for sheep in self.sheep[: count - gateways]]
            for sheep, places in zip(self.sheep, disks, strict=False):
                sheep.disks = tuple(places)
            self._specs = self._make_specs()
        except BaseException:
            self.close()
            raise

    # ---- starting and stopping

    def _make_certificates(self) -> None:
        from sheepdog.toolkit.pki.authority import Authority

        authority = Authority.new()
        for role in (Role.NODE, Role.ADMINISTRATOR):
            write_text(self.certificate(role), authority.issue(Identity(role, "test")), mode=0o600)
        authority.write(str(self.base / "authority.pem"))
        self.credentials = Credentials(self.certificate(Role.ADMINISTRATOR))

    def certificate(self, role: Role) -> str:
        """The path of the certificate that all users of that role share, if the cluster has TLS."""
        return str(self.base / f"{role.value}.pem")

    def _make_specs(self) -> list[str]:
        count = len(self.sheep)
        if ":" in self.driver:
            return [self.driver] * count
        if self.driver == "local":
            return [f"local:{self.base / 'cluster'}"] * count
        if self.driver == "raft" and self.setup == "init":
            ports = [self._services.enter_context(reserve_port()).getsockname()[1] for _ in self.sheep]
            addresses = [f"{sheep.host}:{port}" for sheep, port in zip(self.sheep, ports, strict=True)]
            self._raft = RaftHosts(addresses, self.base / "secret")
            return [self._raft.founding_spec(), *map(self._raft.spec, range(1, count))]
        try:
            from sheepdog.testing.processes import services  # needs pytest, which a script need not have
        except ModuleNotFoundError as error:
            raise ClusterFailure(
                f"driver {self.driver!r} needs the test tools here ({error}); try: pip install 'sheepdog-core[testing]'"
            ) from None

        # Not in ``base``, which may be on a small disk: etcd preallocates 64 MiB at its start.
        base = Path(self._services.enter_context(tempfile.TemporaryDirectory(prefix="sheep-services-")))
        if self.driver in ("zk", "zookeeper"):
            server = services.start_zookeeper(base, self._services)
            self._remembered = server.remembers
            return services.zookeeper_specs(server, count)
        if self.driver == "corosync" and self.network is not None:  # one daemon beside each sheep
            return services.corosync_specs(services.start_corosync_on(self.network, base, self._services), count)
        hosts = None if self.network is None else [sheep.host for sheep in self.sheep]
        return services.driver_specs(self.driver, count, base, self._services, hosts=hosts)

    def __enter__(self) -> SheepCluster:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        if isinstance(error, Exception) and not isinstance(error, ClusterFailure):
            # tests show logs through the pytest plugin; scripts see at least where to look
            error.add_note(f"sheep logs were in {self.base}")
        self.close()

    def start(self) -> None:
        """Starts all sheep and waits until they are members; with the setup ``init``, only the first one.

        :raises ClusterFailure: one ended or did not answer in time.
        """
        for sheep in self.sheep[:1] if self.setup == "init" else self.sheep:
            self._start(sheep)
        self.wait_members(timeout_s=self.start_s)
        self._balance(1)

    def grow(self) -> None:
        """Starts the sheep that have never run, one after the other, and gives them votes as ``sheep join`` does.

        :raises ClusterFailure: one ended or did not answer in time.
        """
        for sheep in self._newcomers:
            self._start(sheep)
            self.wait_members(timeout_s=self.start_s)
            self._balance(sheep.index + 1)

    @property
    def _newcomers(self) -> list[Sheep]:
        return [sheep for sheep in self.sheep if sheep.process is None] if self.setup == "init" else []

    def _balance(self, hosts: int) -> None:
        """Adds the Raft voters that the first ``hosts`` sheep call for, and names them in every later start."""
        if self._raft is not None:
            with self.connect(hosts - 1, timeout_s=self.start_s) as connection:
                self._raft.balance(connection, hosts)
            self._specs = [self._raft.spec(sheep.index) for sheep in self.sheep]

    def _start(self, sheep: Sheep) -> None:
        if self._remembered is not None and sheep.killed:
            # With this driver, a sheep that returns before its old session has expired exits with an error.
            remembered = self._remembered
            wait_until(lambda: not remembered(sheep.port), f"the old session of sheep {sheep.index} to end")
        sheep.killed = False
        options = self.options
        if self.credentials is not None and "--transport" not in options:
            options += ("--transport", f"tls:cert={self.certificate(Role.NODE)}")
        if self.network is not None and self.network.second:
            options += ("-i", f"host={self.network.second_host(sheep.index)},port={sheep.port}")
        sheep.start(self._specs[sheep.index], options, sync=self.sync)

    def close(self) -> None:
        """Kills the processes, and releases the ports and the temporary files. Repeating it is harmless."""
        for sheep in self.sheep:
            sheep.release()
        self._services.close()
        with suppress(ImportError):  # the store is a plugin
            import_module(PACKS_TESTING).forget_kept_writes(self.base)
        if self._owns_base:
            shutil.rmtree(self.base, ignore_errors=True)

    # ---- what the redundancy means

    @property
    def shards(self) -> int:
        """The number of replicas or shards of an object with the cluster's redundancy.

        The inode, which is always replicated, has as many replicas.
        """
        data, _, parity = self.redundancy.partition(":")
        return int(data) + int(parity or 0)

    @property
    def needed(self) -> int:
        """How many of the replicas or shards are enough to read an object."""
        data, _, parity = self.redundancy.partition(":")
        return int(data) if parity else 1

    @property
    def fewest(self) -> int:
        """How many sheep must run for volumes to be read and written; Raft needs most of its voters besides."""
        voters = 1 if len(self.sheep) < 3 or self.driver != "raft" else 3 if len(self.sheep) < 5 else 5
        return max(self.needed, voters // 2 + 1)

    # ---- commands and connections

    def format(self, *arguments: str) -> None:
        """``dog cluster format`` with the store and the redundancy of this cluster, and what else is given.

        With the setup ``init`` the first call formats the first sheep alone, and then lets the others join.
        """
        alone = bool(self._newcomers)
        consent = b"yes\n" if alone else None  # dog asks before it formats with more copies than zones
        kind = ("--thin",) if self.thin else ()
        self.dog("cluster", "format", "-b", self.store, "-c", self.redundancy, *kind, *arguments, input=consent)
        if alone:
            self.grow()
            self.wait_recovered()

    def dog(
        self,
        *arguments: str,
        node: int | None = None,
        check: bool = True,
        input: bytes | None = None,  # noqa: A002  the name that subprocess.run has for it
        timeout_s: float = 120.0,
    ) -> subprocess.CompletedProcess[bytes]:
        """Runs ``dog`` against one sheep.

        :param node: index of the sheep to talk to; the first running one by default.
        :param check: a non-zero exit code raises ``ClusterFailure`` with what dog printed.
        """
        gateway = self.sheep[node] if node is not None else self.live[0]
        environment = {**os.environ, "SHEEPDOG_DOG_ADDR": gateway.host, "SHEEPDOG_DOG_PORT": str(gateway.port)}
        if self.credentials is not None and (self._clients_use_tls or self.network is not None):
            environment.setdefault("SHEEPDOG_CERTIFICATE", self.credentials.certificate)
        command = [] if self.network is None else self.network.command(gateway.index)
        done = subprocess.run(
            [*command, *run_python("sheepdog_cli.dog", *arguments)],
            input=input,
            stdin=subprocess.DEVNULL if input is None else None,
            capture_output=True,
            env=environment,
            timeout=timeout_s,
            check=False,
        )
        if check and done.returncode != 0:
            raise ClusterFailure(
                f"dog {' '.join(arguments)} ended with {done.returncode}\n"
                f"stdout: {done.stdout.decode(errors='replace')}\nstderr: {done.stderr.decode(errors='replace')}\n"
                f"{gateway.log_tail(2000)}"
            )
        return done

    def address(self, index: int = 0) -> str:
        """``host:port`` of one gateway."""
        return self.sheep[index].address

    def connect(self, index: int = 0, *, timeout_s: float | None = 10.0) -> Connection:
        """A client connection to one sheep, for protocol-level tests."""

        def open_with_timeout(address: str) -> socket.socket:
            with nullcontext() if self.network is None else self.network.beside(index):
                credentials = self.credentials if self._clients_use_tls else None
                stream = (open_socket if credentials is None else secure(credentials))(address)
            stream.settimeout(timeout_s)
            return stream

        return Connection(self.sheep[index].address, connect=open_with_timeout)

    # ---- faults

    def kill(self, index: int) -> None:
        """``kill -9``: the sheep dies without notifying the others."""
        self.sheep[index].end(signal.SIGKILL)

    def stop(self, index: int) -> int:
        """SIGTERM: the sheep leaves cleanly. Returns its exit code."""
        return self.sheep[index].end(signal.SIGTERM)

    def pause(self, index: int) -> None:
        """SIGSTOP: the sheep freezes."""
        self.sheep[index].signal(signal.SIGSTOP)
        self.sheep[index].paused = True

    def resume(self, index: int) -> None:
        """SIGCONT."""
        self.sheep[index].signal(signal.SIGCONT)
        self.sheep[index].paused = False

    def restart(self, index: int, *, wait: bool = True) -> None:
        """Restarts the sheep on its directory and port. With ``wait``, waits until all running sheep are members."""
        sheep = self.sheep[index]
        if sheep.running:
            sheep.end(signal.SIGTERM)
        deadline = time.monotonic() + START_S
        while self._refused_for_its_former_session(sheep, deadline):
            logger.debug("sheep %d came back before its former session had ended", sheep.index)
        if wait:
            self.wait_members()

    def _refused_for_its_former_session(self, sheep: Sheep, deadline: float) -> bool:
        """Starts the sheep; True when ZooKeeper's driver did not let it in because its former session still lives.

        The sheep ends with an error then, as the original does, and its service manager must restart it.
        """
        before = sheep.log_bytes()
        self._start(sheep)
        if self.driver not in ("zk", "zookeeper"):
            return False
        while sheep.running and time.monotonic() < deadline:
            if any(words in sheep.log_since(before) for words in (b"joined: epoch=", b"is the first member")):
                return False
            time.sleep(POLL_S)
        return time.monotonic() < deadline and b"Previous zookeeper session exist" in sheep.log_since(before)

    # ---- inspecting and waiting

    @property
    def live(self) -> list[Sheep]:
        """The sheep that run and are not paused."""
        return [sheep for sheep in self.sheep if sheep.running and not sheep.paused]

    def epoch(self, index: int) -> int:
        """The epoch of one sheep, 0 before the cluster is formatted."""
        with self.connect(index) as connection:
            return admin.current_epoch(connection.request)

    def members(self, index: int) -> set[int]:
        """The ports of the members that one sheep sees."""
        with self.connect(index) as connection:
            return {node.id.port for node in admin.node_list(connection.request)}

    def wait_members(self, *, timeout_s: float = START_S) -> None:
        """Waits until every live sheep sees exactly the live ones, in the same epoch.

        After an outage the last member is listed a moment before the cluster serves again. If all sheep are live, this
        waits a few seconds for that too.

        :raises ClusterFailure: not in time, or one of them ended.
        """
        wanted = {sheep.port for sheep in self.live}
        watched = self.live

        def agreed() -> bool:
            same_members = all(self.members(sheep.index) == wanted for sheep in watched)
            return same_members and len({self.epoch(sheep.index) for sheep in watched}) == 1

        self._wait(agreed, f"{len(wanted)} members that agree", watched, timeout_s)
        deadline = time.monotonic() + RESUME_S
        while len(watched) == len(self.sheep) and any(map(self._waits, watched)) and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def _waits(self, sheep: Sheep) -> bool:
        with suppress(SheepdogError, OSError), self.connect(sheep.index) as connection:
            return connection.request(Op.STAT_CLUSTER, data_length=EPOCH_LOG_HEAD_BYTES).result == Result.WAIT_FOR_JOIN
        return False

    def wait_recovered(self, *, timeout_s: float = 60.0) -> None:
        """Waits until every live sheep sees the live ones and has nothing left to recover."""
        self.wait_members(timeout_s=timeout_s)
        watched = self.live

        def idle(sheep: Sheep) -> bool:
            with self.connect(sheep.index) as connection:
                answer = connection.request(admin.OP_STAT_RECOVERY, data_length=24)
                return answer.result == 0 and not admin.unpack_recovery_state(answer.body).in_recovery

        self._wait(lambda: all(map(idle, watched)), "recovery to end", watched, timeout_s)

    def _wait(self, true: Callable[[], bool], what: str, watched: Iterable[Sheep], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while True:
            for sheep in watched:
                if not sheep.running:
                    code = sheep.process.returncode if sheep.process is not None else None
                    raise ClusterFailure(
                        f"sheep {sheep.index} ended with {code} while waiting for {what}\n{sheep.log_tail()}"
                    )
            with suppress(SheepdogError, OSError):  # a sheep does not answer yet
                if true():
                    return
            if time.monotonic() > deadline:
                raise ClusterFailure(f"waited {timeout_s:.0f} s for {what}\n{self.logs()}")
            time.sleep(POLL_S)

    def census(self) -> dict[tuple[int, int], list[int]]:
        """Maps (oid, shard index or -1) to the indexes of the sheep that store it, by reading their disks.

        The disks of dead sheep count; stale versions and temporary files do not.
        """
        found: dict[tuple[int, int], list[int]] = {}
        for sheep in self.sheep:
            for path in sorted(path for place in sheep.object_directories for path in place.rglob("*")):
                match = _SHARD_NAME.fullmatch(path.name)
                if match is not None and ".stale" not in path.parts and path.is_file():
                    key = (int(match[1], 16), int(match[2]) if match[2] is not None else -1)
                    found.setdefault(key, []).append(sheep.index)
            for shard in self.packed(sheep.index):
                if shard.live:
                    found.setdefault(shard.name.key, []).append(sheep.index)
        return found

    def packed(self, index: int, disks: Iterable[Path] | None = None) -> list[Any]:  # Any: ``PackedShard``
        """What the packs of a sheep hold. If it runs and answers, it commits its index first.

        :param disks: by default those that it was started with.
        """
        sheep = self.sheep[index]
        places = [place for place in disks or sheep.object_directories if (place / PACKS).is_dir()]
        if places and sheep.running:
            with suppress(SheepdogError, OSError), self.connect(index, timeout_s=COMMIT_S) as connection:
                connection.request(THIN, variant=bytes([ThinOrder.STATUS]), data_length=1024)
        return [shard for place in places for shard in import_module(PACKS_TESTING).packed_shards(place)]

    def logs(self) -> str:
        """The ends of all logs."""
        return "\n".join(sheep.log_tail() for sheep in self.sheep)
