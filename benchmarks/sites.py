"""The clusters of the main benchmark. Each has a directory with a state file, so it can outlive the command.

Sheepdog's data disks and Ceph's block files lie directly on the file system of that directory. Their flushes therefore
reach the real device, and no page is cached twice. The base directories of Sheepdog, and Ceph's monitor and logs, lie
on a loop device with direct I/O, which stands for the system disk.
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from sheepdog.testing.processes.network import Network, why_not

from . import ceph
from .fio import Cluster, Volume
from .product import Sheepdog
from .programs import BenchmarkError, Checkout, kill_host, system_disk, unmount

HOSTS = 3
STATE = "state.pickle"


class Kind(NamedTuple):
    """One word of ``--systems``."""

    word: str
    title: str
    checkout: Checkout | None  # None for Ceph
    separate_disk: bool
    nodes: int = 1  # on each host


def parse_systems(text: str) -> list[Kind]:
    kinds = []
    for word in dict.fromkeys(text.split(",")):
        layout, _, path = word.partition("@")
        if word == "ceph":
            ceph.check_installed()
            kinds.append(Kind(word, "Ceph", None, True))
        elif layout in ("disk", "plain"):
            checkout = Checkout(Path(path) if path else None)
            kinds.append(
                Kind(word, checkout.name + " without `--disk`" * (layout == "plain"), checkout, layout == "disk")
            )
        elif found := re.fullmatch(r"nodes([2-9])", layout):
            checkout = Checkout(Path(path) if path else None)
            kinds.append(Kind(word, f"{checkout.name} with {found[1]} nodes", checkout, True, int(found[1])))
        else:
            raise BenchmarkError(
                f"there is no system {word!r}; choose from disk, plain, disk@PATH, plain@PATH, nodes2 to nodes9, ceph"
            )
    return kinds


@dataclass
class Site:
    """One cluster with its hosts and its prepared volumes."""

    directory: Path
    network: Network
    sizes: tuple[int, int]
    """The bytes of the full volume and of the wide one."""
    cluster: Cluster | None = None
    volumes: dict[str, list[Volume]] = field(default_factory=dict)

    def save(self) -> None:
        (self.directory / STATE).write_bytes(pickle.dumps(self))

    def set_up(self, kind: Kind) -> Cluster:
        """Makes the cluster, unless an earlier command has left it. Its next start uses the programs of ``kind``."""
        if self.cluster is None:
            system = system_disk(self.directory) if kind.separate_disk else None
            if kind.checkout is None:
                room_bytes = 2 * self.sizes[0] + self.sizes[1] // 1024
                self.cluster = ceph.Ceph(self.network, self.directory, room_bytes, system)
            else:
                cluster = Sheepdog(self.network, self.directory, kind.checkout, system=system, nodes=kind.nodes)
                for host in cluster.members:
                    cluster.configure_no_scrub(host)
                self.cluster = cluster
            self.save()
        elif isinstance(self.cluster, Sheepdog) and kind.checkout is not None:
            self.cluster.checkout = kind.checkout
        return self.cluster

    def remove(self) -> None:
        for host in range(HOSTS):
            kill_host(self.network, host)
        self.network.close()
        unmount(self.directory)
        shutil.rmtree(self.directory)


def open_site(top: Path, kind: Kind, sizes: tuple[int, int]) -> Site:
    """The site that ``top`` has for this system, or else a new one with hosts but no cluster."""
    directory = top.resolve() / re.sub(r"\W+", "-", kind.word)
    if (directory / STATE).exists():
        site = _load(directory / STATE)
        if site.cluster is None:  # its setup has failed
            site.remove()
        elif site.sizes != sizes:
            raise BenchmarkError(f"{directory} was prepared with other sizes; repeat those, or use another directory")
        else:
            return site
    if reason := why_not():
        raise BenchmarkError(reason)
    directory.mkdir(0o700, parents=True)
    site = Site(directory, Network(HOSTS).__enter__(), sizes)
    site.save()
    return site


def remove_sites(top: Path) -> int:
    """Stops and deletes the clusters below ``top``, and nothing else. Returns their number."""
    states = sorted(top.glob(f"*/{STATE}"))
    for state in states:
        _load(state).remove()
    with suppress(OSError):  # other files stay
        top.rmdir()
    return len(states)


def _load(state: Path) -> Site:
    if state.stat().st_uid != os.geteuid():  # loading it runs code
        raise BenchmarkError(f"{state} belongs to another user")
    site: Site = pickle.loads(state.read_bytes())
    if site.directory != state.parent.resolve():
        raise BenchmarkError(f"{state.parent} was made as {site.directory}; move it back")
    return site
