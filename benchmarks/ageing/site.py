"""The cluster that ages, and the routines of a site that use it."""

from __future__ import annotations

import io
import os
import random
import signal
from contextlib import ExitStack, closing, redirect_stderr, redirect_stdout, suppress
from http.client import HTTPConnection
from pathlib import Path
from unittest import mock

from sheepdog.client.management import Client, Retention, SheepdogError
from sheepdog_cli.dog.classic import run as run_dog

from ..product import Sheepdog
from ..programs import TIMEOUT_S, BenchmarkError, Checkout, cpu_s, hosts, kill_host, received_bytes, wait_for
from ..rows import OBJECT_BYTES, MiB

MEMBERS = 3
BLOCK_BYTES = 4096
BUSY_BYTES = 16 * MiB
CHANGED_BLOCKS = 3  # of each object of a busy volume, in a day
TRIMMED_BYTES = 64 << 10
GROUP_MAX = 200  # volumes in one snapshot
HTTP_PORT = 8000
CERTIFICATE = "administrator.pem"
S3_OBJECTS = 4  # that a day adds, and the next one deletes


class Site:
    """Three hosts with a data disk each, and a second cluster of one host for the mirrors.

    Every day leaves the same number of volumes, snapshots, objects and written blocks. The first host is never
    replaced, and serves the clients.
    """

    def __init__(self, stack: ExitStack, directory: Path, volumes: int, replacements: int) -> None:
        """:param replacements: of hosts, each of which needs an address."""
        for name in ("system", "remote"):
            (directory / name).mkdir()
        network = stack.enter_context(hosts(MEMBERS + replacements + 1))
        self.cluster = cluster = Sheepdog(
            network, directory, Checkout(), spare=network.count - 1, system=directory / "system"
        )
        cluster.configure(0, f'http = "host=127.0.0.1,port={HTTP_PORT},s3,anonymous"')
        cluster.stop_scrubbing(0, until_healthy=False)
        self.api = stack.enter_context(Client(_socket(cluster)))
        for host in range(1, MEMBERS):
            cluster.join(host)
        self._remote = Sheepdog(network, directory / "remote", Checkout(), ("--copies", "1"), first=network.count - 1)
        for one in (cluster, self._remote):
            _dog(one, "cluster", "certificate", "administrator", one.directory / CERTIFICATE)
        self._remote_api = stack.enter_context(Client(_socket(self._remote)))
        self.disks = {host: cluster.disk(host) for host in cluster.members}
        self._chance = random.Random(1)
        self._idle = [f"idle{number}" for number in range(volumes)]
        self._days = self._hours = 0
        self.wait_healthy()
        self._create_content()

    def _create_content(self) -> None:
        for api, name, size in (
            (self.api, "busy", BUSY_BYTES),
            (self.api, "saved", OBJECT_BYTES),
            (self.api, "template", OBJECT_BYTES),
            (self._remote_api, "incoming", OBJECT_BYTES),
        ):
            api.create_volume(name, size)
            with api.open_volume(name) as volume:
                volume.write(0, self._chance.randbytes(size))
        self.api.take_snapshot("template", "base")
        for name in self._idle:
            self.api.create_volume(name, OBJECT_BYTES)
            with self.api.open_volume(name) as volume:
                volume.write(0, self._chance.randbytes(BLOCK_BYTES))
        with self._http() as connection:
            _request(connection, "PUT", "/bucket")

    def _serving(self) -> int:
        return sum(node.state == "serving" for node in self.api.list_nodes())

    def wait_healthy(self) -> None:
        def healthy() -> bool:
            with suppress(SheepdogError):
                return self._serving() == MEMBERS and not any(one.severity for one in self.api.health().problems)
            return False

        wait_for(healthy, "the cluster did not become healthy", pause_s=0.3)

    # ---- routines

    def hour(self) -> None:
        """Does what a schedule does that keeps one snapshot of each idle volume."""
        self._hours += 1
        for first in range(0, len(self._idle), GROUP_MAX):
            self.api.take_group_snapshot(self._idle[first : first + GROUP_MAX], f"hour{self._hours}")
        for name in self._idle if self._hours > 1 else ():
            self.api.delete_snapshot((name, f"hour{self._hours - 1}"))

    def day(self) -> None:
        """A night with its backups and mirror runs, and the work of the next day."""
        self._days += 1
        api = self.api
        api.take_snapshot("busy", "night")
        api.delete_snapshot(("busy", "night"))
        _dog(self.cluster, "backup", "run", self.cluster.directory / "backups", "saved", "--last", 2)
        _mirror("saved", self.cluster, self._remote)
        _mirror("incoming", self._remote, self.cluster)
        for client, name in ((api, "busy"), (api, "saved"), (self._remote_api, "incoming")):
            self._change(client, name)
        self._use_a_clone(f"clone{self._days}")
        self._replace_s3_objects()
        api.create_token(token := f"token{self._days}")
        api.revoke_token(token)

    def _change(self, api: Client, name: str) -> None:
        """Overwrites some blocks of each object, and trims a range and fills it again."""
        chance = self._chance
        with api.open_volume(name) as volume:
            for start in range(0, volume.size_bytes, OBJECT_BYTES):
                for offset in chance.sample(range(start, start + OBJECT_BYTES, BLOCK_BYTES), CHANGED_BLOCKS):
                    volume.write(offset, chance.randbytes(BLOCK_BYTES))
            offset = chance.randrange(0, volume.size_bytes, TRIMMED_BYTES)
            volume.write_zeroes(offset, TRIMMED_BYTES, may_free=True)
            volume.write(offset, chance.randbytes(TRIMMED_BYTES))

    def _use_a_clone(self, name: str) -> None:
        api = self.api
        api.clone_snapshot(("template", "base"), name, labels={"day": str(self._days)})
        self._change(api, name)
        api.schedule_snapshots([name], keep=Retention(daily=1))
        api.attach(name, self.cluster.network.host(1))
        api.detach(name, None)
        api.remove_schedules("snapshots", [name])
        api.delete_volume(name, permanent=True)

    def _replace_s3_objects(self) -> None:
        with self._http() as connection:
            for number in range(S3_OBJECTS):
                _request(connection, "PUT", f"/bucket/{self._days}-{number}", self._chance.randbytes(BLOCK_BYTES))
                _request(connection, "DELETE", f"/bucket/{self._days - 1}-{number}")

    def _http(self) -> closing[HTTPConnection]:
        connection = HTTPConnection("127.0.0.1", HTTP_PORT, timeout=TIMEOUT_S)
        with self.cluster.network.beside(0):
            connection.connect()
        return closing(connection)

    # ---- rare events, each until the cluster is healthy again

    def reboot(self, host: int, how: signal.Signals = signal.SIGTERM) -> float:
        """Returns the CPU seconds of the new process until the cluster is healthy."""
        kill_host(self.cluster.network, host, how)
        self.cluster.restart(host)
        self.wait_healthy()
        return cpu_s(self.cluster.network.pids(host))

    def replace_disk(self, host: int) -> None:
        (new := self.cluster.directory / f"disk{host}-{self._days}").mkdir()
        self.cluster.dog("node", "md", "replace", "--erase", self.disks[host], new, host=host)
        self.disks[host] = new
        self.wait_healthy()

    def replace_host(self) -> int:
        """The last host is lost, and a new one gets a copy of everything. Returns the bytes that it has received."""
        cluster, network = self.cluster, self.cluster.network
        old = cluster.members.pop()
        del self.disks[old]
        kill_host(network, old)
        wait_for(lambda: self._serving() < MEMBERS, "the host did not leave", pause_s=0.3)
        cluster.join(new := old + 1)
        cluster.dog("node", "remove", "--lost", network.host(old))
        self.disks[new] = cluster.disk(new)
        self.wait_healthy()
        return received_bytes(network, [new])


def _socket(cluster: Sheepdog) -> str:
    return f"unix:{cluster.data_directory(cluster.members[0])}/sock"


def _mirror(volume: str, source: Sheepdog, target: Sheepdog) -> None:
    to = ("--to", target.network.host(target.members[0]), "--to-certificate", target.directory / CERTIFICATE)
    _dog(source, "vdi", "mirror", "run", volume, "--copies", len(target.members), *to)


def _dog(cluster: Sheepdog, *words: object) -> None:
    """Runs ``dog`` in this process, because starting it would cost more than the command does."""
    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    environment = mock.patch.dict(os.environ, SHEEPDOG_CONFIG=str(cluster.config(host := cluster.members[0])))
    with environment, cluster.network.beside(host), redirect_stdout(output), redirect_stderr(output):
        code = run_dog(["dog", *map(str, words)])
    if code:
        output.seek(0)
        raise BenchmarkError(f"dog {' '.join(map(str, words))} failed:\n{output.read()[-500:]}")


def _request(connection: HTTPConnection, method: str, path: str, body: bytes | None = None) -> None:
    connection.request(method, path, body)
    response = connection.getresponse()
    response.read()
    if response.status not in (200, 204):
        raise BenchmarkError(f"{method} {path} got {response.status} {response.reason}")
