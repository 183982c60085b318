"""Each sheep of a ``SheepCluster`` on a network of its own, so that a test can cut the wires between them.

Every sheep gets a network namespace with one interface, plugged into a bridge in one more namespace. To cut the cluster
into groups, each group is plugged into a bridge of its own: packets to the others vanish, no interface goes down, and
no process is told, as when a switch dies. Nothing of the host's own network is touched. Clients enter the namespace of
the sheep that they talk to, so they reach it whatever is cut.

``Network.drop`` makes finer faults with nftables rules on the bridge: one direction, one pair of sheep, one port, or a
share of the packets.

Sheep may have a second interface each, as with ``sheep -i``, on a network of its own.

It needs root and the program ``ip``. The local driver meets in a file and does not notice the cut, only the data
traffic does; drivers that meet over the network lose both.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

CLONE_NEWNET = 0x40000000
NAMESPACES = Path("/run/netns")
PREFIX = "10.199.7."
SECOND_PREFIX = "10.199.8."

_numbers = itertools.count()
_libc = ctypes.CDLL(None, use_errno=True)


def why_not() -> str | None:
    """Why namespaces cannot be made here; ``None`` when they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if shutil.which("ip") is None:
        return "no program 'ip' here (Debian: apt-get install iproute2)"
    probe = f"sheep{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, check=False)
    if made.returncode:
        return f"network namespaces are refused here: {made.stderr.decode(errors='replace').strip()}"
    bridge = _ip("-n", probe, "link", "add", "bridge0", "type", "bridge", check=False)
    _ip("netns", "del", probe, check=False)
    return None if bridge.returncode == 0 else "this kernel has no bridges"


def why_not_drop() -> str | None:
    """Why ``Network.drop`` cannot be used here; ``None`` when it can."""
    if (reason := why_not()) is not None:
        return reason
    if shutil.which("nft") is None:
        return "no program 'nft' here (Debian: apt-get install nftables)"
    try:
        with Network(1) as probe:
            probe.drop(Packets(source=0, port=1, percent=50))
    except OSError as error:
        return f"this kernel cannot filter packets on a bridge: {error}"
    return None


@dataclass(frozen=True, slots=True)
class Packets:
    """A selection of the IP packets between sheep. A field that is ``None`` matches every packet.

    :param source: index of the sheep that sends them.
    :param target: index of the sheep that they are sent to.
    :param port: a TCP port, at either end of the connection.
    :param percent: 1 to 100; the kernel picks this share of the matching packets at random.
    """

    source: int | None = None
    target: int | None = None
    port: int | None = None
    percent: int = 100


def _ip(*words: str, check: bool = True, stdin: str = "") -> subprocess.CompletedProcess[bytes]:
    done = subprocess.run(["ip", *words], input=stdin.encode(), capture_output=True, check=False)
    if check and done.returncode:
        raise OSError(f"ip {' '.join(words)}: {done.stderr.decode(errors='replace').strip()}")
    return done


class Network:
    """The wires of ``count`` sheep. Use it in a ``with`` block, around that of the cluster."""

    def __init__(self, count: int, *, second: bool = False) -> None:
        """:param second: of sheep with two interfaces."""
        self.count = count
        self.second = second
        self._name = f"sheep{os.getpid()}-{next(_numbers)}"
        self._hub = f"{self._name}-hub"
        self._bridges: list[str] = []

    def __enter__(self) -> Network:
        try:
            _ip("netns", "add", self._hub)
            for index in range(self.count):
                inside = self.namespace(index)
                _ip("netns", "add", inside)
                _ip("-n", inside, "link", "set", "lo", "up")
                self._wire(inside, "wire", f"port{index}", self.host(index))
                if self.second:
                    self._wire(inside, "second", f"second{index}", self.second_host(index))
                    _ip("-n", self._hub, "link", "set", f"second{index}", "master", self._bridge("second"))
            self.heal()
        except BaseException:
            self.close()
            raise
        return self

    def _wire(self, inside: str, interface: str, port: str, host: str) -> None:
        _ip("link", "add", interface, "netns", inside, "type", "veth", "peer", "name", port, "netns", self._hub)
        _ip("-n", inside, "address", "add", f"{host}/24", "dev", interface)
        _ip("-n", inside, "link", "set", interface, "up")
        _ip("-n", self._hub, "link", "set", port, "up")

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Deletes the namespaces. A process that still runs in one keeps it until it exits."""
        for name in (*(self.namespace(index) for index in range(self.count)), self._hub):
            if (NAMESPACES / name).exists():
                _ip("netns", "del", name, check=False)

    def namespace(self, index: int) -> str:
        """Of one sheep."""
        return f"{self._name}-{index}"

    def host(self, index: int) -> str:
        """The address of one sheep."""
        return f"{PREFIX}{index + 1}"

    def second_host(self, index: int) -> str:
        """The address of one sheep's second interface."""
        return f"{SECOND_PREFIX}{index + 1}"

    def make_tap(self, index: int) -> str:
        """Makes the place of that sheep one for a virtual machine, which takes over its address. Returns the device."""
        steps = (
            "address flush dev wire", "link add cable type bridge", "tuntap add tap0 mode tap",
            "link set wire master cable", "link set tap0 master cable up", "link set cable up",
        )  # fmt: skip
        for step in steps:
            _ip("-n", self.namespace(index), *step.split())
        return "tap0"

    def cut_second(self, index: int) -> None:
        """No packet passes to or from the second interface of that sheep."""
        _ip("-n", self._hub, "link", "set", f"second{index}", "nomaster")

    def command(self, index: int) -> list[str]:
        """The prefix that runs a command in the sheep's namespace. It execs the command, so the pid stays the same."""
        return ["ip", "netns", "exec", self.namespace(index)]

    @contextmanager
    def beside(self, index: int) -> Iterator[None]:
        """Sockets that this thread makes in the block are on the network of that sheep, and stay there."""
        with open("/proc/thread-self/ns/net", "rb") as home, open(NAMESPACES / self.namespace(index), "rb") as place:
            _enter(place.fileno())
            try:
                yield
            finally:
                _enter(home.fileno())

    def split(self, *groups: Sequence[int]) -> None:
        """Only sheep of the same group reach each other; a sheep that is in no group is isolated."""
        alone = set(range(self.count)).difference(*groups)
        for number, group in enumerate((*groups, *((index,) for index in sorted(alone)))):
            bridge = self._bridge(str(number))
            for index in group:
                _ip("-n", self._hub, "link", "set", f"port{index}", "master", bridge)

    def heal(self) -> None:
        """All sheep reach each other again."""
        self.split(range(self.count))

    def drop(self, *selections: Packets) -> None:
        """The bridge silently drops these packets, in place of those of the previous call; ``drop()`` ends the fault.

        The rules are independent of ``split`` and ``heal``. They need the program ``nft``.
        """
        rules = "".join(f"{match} drop\n" for packets in selections for match in self._matches(packets))
        # One transaction. Declaring the table first lets the deletion succeed when there is no table yet.
        script = "table bridge faults\ndelete table bridge faults\n"
        script += f"table bridge faults {{\nchain forward {{\ntype filter hook forward priority 0\n{rules}}}\n}}\n"
        _ip("netns", "exec", self._hub, "nft", "-f", "-", stdin=script)

    def pids(self, index: int) -> list[int]:
        """The other processes that run in the namespace of one sheep, in ascending order."""
        found = map(int, _ip("netns", "pids", self.namespace(index)).stdout.split())
        return sorted(pid for pid in found if pid != os.getpid())

    def _matches(self, packets: Packets) -> list[str]:
        match = "ether type ip"
        if packets.source is not None:
            match += f" ip saddr {self.host(packets.source)}"
        if packets.target is not None:
            match += f" ip daddr {self.host(packets.target)}"
        ports = [""] if packets.port is None else [f" tcp {end} {packets.port}" for end in ("sport", "dport")]
        share = f" numgen random mod 100 < {packets.percent}" if packets.percent < 100 else ""
        return [match + port + share for port in ports]

    def _bridge(self, label: str) -> str:
        name = f"bridge-{label}"
        if name not in self._bridges:
            _ip("-n", self._hub, "link", "add", name, "type", "bridge", "forward_delay", "0")
            _ip("-n", self._hub, "link", "set", name, "up")
            self._bridges.append(name)
        return name


def _enter(namespace: int) -> None:
    if _libc.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
