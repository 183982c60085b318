"""Private Corosync daemons for tests, each in a network namespace of its own.

Clients find the single daemon of their network namespace, so these daemons never interfere with the host's. A client of
a daemon is given its ``namespace``. Its files are below a directory of the test, also those that it would have in
``/run``.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from sheepdog.testing.processes import network
from sheepdog.testing.processes.network import Network
from sheepdog.testing.processes.server import Server, missing_service, start_all

TOKEN_MS = 300  # a ring notices a silent daemon after this time, and needs a little longer to re-form
SHARED_MEMORY = Path("/dev/shm")

CONFIGURATION = """
totem {{
    version: 2
    cluster_name: test
    transport: {transport}
    token: {token_ms}
    token_coefficient: 0
    crypto_cipher: none
    crypto_hash: none
}}
nodelist {{
{nodes}}}
quorum {{
    {quorum}
}}
logging {{
    to_stderr: yes
    to_syslog: no
}}
system {{
    sched_rr: no
    priority: 0
    move_to_root_cgroup: no
    state_dir: {state}
}}
"""
NODE = """    node {{
        ring0_addr: {host}
        nodeid: {number}
        name: n{number}
    }}
"""


QUORUM = "provider: corosync_votequorum"


class CorosyncServer(Server):
    """One daemon of the cluster that spans a :class:`~sheepdog.testing.processes.network.Network`."""

    def __init__(
        self, directory: Path, wires: Network, index: int, transport: str = "udpu", quorum: str = QUORUM
    ) -> None:
        super().__init__(directory, 5405)
        self.address = wires.host(index)
        self.namespace = str(network.NAMESPACES / wires.namespace(index))
        self._wires = wires
        self._index = index
        self._log_bytes = 0
        for name in ("run", "state"):
            (directory / name).mkdir()
        self._configuration = directory / "corosync.conf"
        nodes = "".join(NODE.format(host=wires.host(number), number=number + 1) for number in range(wires.count))
        self._configuration.write_text(
            CONFIGURATION.format(
                transport=transport, token_ms=TOKEN_MS, nodes=nodes, quorum=quorum, state=directory / "state"
            )
        )

    def command(self) -> list[str]:
        corosync = shutil.which("corosync")
        if corosync is None:
            missing_service("no corosync here (Debian: apt-get install corosync)")
        # its lock is /run/corosync.pid, whatever the configuration says; the command runs on mounts of its own
        script = 'mount --bind "$1" /run && exec "$2" -f -c "$3"'
        words = (str(self.directory / "run"), str(corosync), str(self._configuration))
        return [*self._wires.command(self._index), "sh", "-c", script, "sh", *words]

    def start(self) -> None:
        self._log_bytes = self.log_path.stat().st_size if self.log_path.exists() else 0
        super().start()

    def serving(self) -> bool:
        """It answers; the quorum may be missing."""
        return b"ready to provide service" in self.log_path.read_bytes()[self._log_bytes :]

    def stop(self) -> None:
        pid = self.process.pid if self.process is not None else None
        super().stop()
        if pid is not None:  # a killed daemon leaves what it shared with its clients, and its flight recorder
            for leftover in SHARED_MEMORY.glob(f"qb-{pid}-*"):
                shutil.rmtree(leftover, ignore_errors=True)
            for leftover in SHARED_MEMORY.glob(f"qb-corosync-{pid}-*"):
                leftover.unlink(missing_ok=True)


def start_corosync(base: Path, stack: ExitStack, count: int = 1, quorum: str = QUORUM) -> list[CorosyncServer]:
    """Daemons that form a ring, on a network that is theirs."""
    reason = network.why_not()
    if reason is not None:
        missing_service(reason)
    return start_corosync_on(stack.enter_context(Network(count)), base, stack, quorum=quorum)


def start_corosync_on(
    wires: Network, base: Path, stack: ExitStack, transport: str = "udpu", quorum: str = QUORUM
) -> list[CorosyncServer]:
    """One daemon beside each sheep of a network."""
    servers = [CorosyncServer(base / f"corosync{i}", wires, i, transport, quorum) for i in range(wires.count)]
    return start_all(servers, stack)


def corosync_specs(servers: Sequence[CorosyncServer], count: int) -> list[str]:
    """The ``sheep -c`` argument of each of ``count`` sheep that form a cluster, on one daemon or on one each."""
    spread = [servers[index % len(servers)] for index in range(count)]
    return [f"corosync:test,timeout=2000,netns={server.namespace}" for server in spread]
