"""Many clients at once on a few volumes: NBD clients at each sheep, clients that keep the inode themselves, and dog.

Whatever is read must be explained by some order of what was written and acknowledged; a snapshot holds what the volume
held while it was made; after a deletion or a rollback no client that had the volume open reaches the next one of its
name; and every tag that was acknowledged is there.

    SHEEPDOG_ONE_DISK=seed,seconds pytest tests/integration/volumes/test_one_disk.py
    ./check --soak 60 tests/integration/volumes/test_one_disk.py

runs another, or a longer one, or many with fresh seeds. Threads decide the order, so a seed repeats the choices, not
the whole.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from scenes import MiB, volume
from tests.support.verifying.guest import Guest

from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.errors import SheepdogError
from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = [pytest.mark.processes, pytest.mark.matrix]

SEED, SECONDS = map(int, os.environ.get("SHEEPDOG_ONE_DISK", "1,3").split(","))
LEAST_DONE = {"nbd": 200, "classic": 20, "dog": 10}  # also on a busy machine
NODES = 3
NAMES = ("red", "blue")
OBJECTS = 4
BLOCKS = 3  # of each object, at its beginning
BLOCK = 4096


@dataclass
class Life:
    """A volume from its creation, or a rollback, to its end."""

    guest: Guest  # stands for all clients
    ending: bool = False  # it is being deleted, so errors are expected
    ended: int = 0  # when it was gone: a later answer for it comes from another volume


class Everybody:
    """The clients of one run."""

    def __init__(self, cluster: SheepCluster, seed: int, seconds: float) -> None:
        self.cluster = cluster
        self.seed = seed
        self.until = time.monotonic() + seconds
        self.lives = {name: self.new_life() for name in NAMES}
        self.tags: dict[str, list[str]] = {name: [] for name in NAMES}
        self.values = iter(range(1, 1 << 60))
        self.doors = {name: threading.Lock() for name in NAMES}  # no opens while a name gets another volume
        self.failures: list[BaseException] = []
        self.done = {"nbd": 0, "classic": 0, "dog": 0}

    def going_on(self) -> bool:
        """Until the time is over and each kind of client has done enough, or until one has failed."""
        enough = all(self.done[kind] >= least for kind, least in LEAST_DONE.items())
        return (time.monotonic() < self.until or not enough) and not self.failures

    def run(self, work: Callable[[random.Random, int], None], number: int) -> None:
        try:
            work(random.Random(f"{self.seed}/{work.__name__}/{number}"), number)
        except BaseException as error:
            self.failures.append(error)

    def value(self) -> int:
        return next(self.values)

    def new_life(self) -> Life:
        # The shards of a block lie on several sheep, so a read that overlaps a write may see parts of both.
        return Life(Guest(atomic_bytes=128 if ":" in self.cluster.redundancy else BLOCK))

    # ---- one request

    def write(self, life: Life, block: int, write: Callable[[int, bytes], None]) -> None:
        ended = life.ended
        with life.guest.write(block, BLOCK) as data:
            write(offset_of(block), data)
        assert not ended, "a write after the deletion has succeeded"

    def read(self, life: Life, block: int, read: Callable[[int, int], bytes], began: int | None = None) -> None:
        began = life.guest.history.now() if began is None else began
        data = bytes(read(offset_of(block), BLOCK))
        assert not life.ended or life.ended > began, "a read after the deletion has succeeded"
        life.guest.check(block, data, began)

    def image(self, name: str, tag: str, node: int) -> bytes:
        """The blocks that the clients use, from a snapshot."""
        with volume(self.cluster, name, tag=tag, node=node) as opened:
            return b"".join(opened.read(index * 4 * MiB, BLOCKS * BLOCK) for index in range(OBJECTS))

    # ---- clients

    def nbd(self, chance: random.Random, number: int) -> None:
        """Keeps a volume open for a while, as a guest does."""
        port = self.cluster.sheep[number % NODES].nbd_port
        while self.going_on():
            name = chance.choice(NAMES)
            with NbdClient.connect(f"127.0.0.1:{port}", timeout_s=60) as client:
                with self.doors[name]:
                    client.go(name)
                    life = self.lives[name]
                try:
                    for _ in range(chance.randrange(5, 60)):
                        if not self.going_on():
                            return
                        action, block = chance.random(), chance.randrange(OBJECTS * BLOCKS)
                        if action < 0.5:
                            self.read(life, block, client.read)
                        elif action < 0.9:
                            self.write(life, block, client.write)
                        elif action < 0.95:
                            with life.guest.write(block, BLOCK, zeros=True):
                                client.write_zeroes(offset_of(block), BLOCK)
                        else:
                            index = block // BLOCKS
                            with life.guest.write(index * BLOCKS, BLOCKS * BLOCK, zeros=True):
                                client.trim(index * 4 * MiB, 4 * MiB)
                        self.done["nbd"] += 1
                except NbdError, OSError:
                    if not life.ending:
                        raise

    def classic(self, chance: random.Random, number: int) -> None:
        """Reads the inode, does something by it, and forgets it."""
        while self.going_on():
            name, block = chance.choice(NAMES), chance.randrange(OBJECTS * BLOCKS)
            with self.doors[name]:
                life = self.lives[name]
                began = life.guest.history.now()
                try:
                    with volume(self.cluster, name, node=number % NODES) as opened:
                        if chance.random() < 0.5:
                            self.read(life, block, opened.read, began)
                        else:
                            self.write(life, block, opened.write)
                except SheepdogError:
                    pass  # a snapshot came between: such a client has to open the volume again
            self.done["classic"] += 1
            time.sleep(0.02)

    def dog(self, chance: random.Random, number: int) -> None:
        """Snapshots, rollbacks, deletions, larger volumes."""
        while self.going_on():
            name, node, action = chance.choice(NAMES), chance.randrange(NODES), chance.random()
            if action < 0.7 or not self.tags[name]:
                self.snapshot(name, f"t{self.value()}", node)
            elif action < 0.8:
                self.cluster.dog("vdi", "resize", name, f"{OBJECTS * 4 + self.value() // 100}M", node=node, check=False)
            else:
                self.renew(name, node, back=action < 0.9)
            self.done["dog"] += 1

    def snapshot(self, name: str, tag: str, node: int) -> None:
        with self.doors[name]:
            life = self.lives[name]
        began = life.guest.history.now()
        answer = self.cluster.dog("vdi", "snapshot", "-s", tag, name, node=node, check=False)
        if answer.returncode:
            assert life.ending or life is not self.lives[name], answer.stderr
            return
        ended = life.guest.history.now()
        with self.doors[name]:
            if life.ending:
                return  # it may be one of the next volume of that name
            self.tags[name].append(tag)
            life.guest.check(0, self.image(name, tag, node), began, ended)

    def renew(self, name: str, node: int, *, back: bool) -> None:
        """Deletes and recreates the volume, or rolls it back to a snapshot, even while clients have it open."""
        with self.doors[name]:
            life = self.lives[name]
            life.ending = True
            if back:
                tag = self.tags[name][-1]
                self.cluster.dog("vdi", "rollback", "-f", "-s", tag, name, node=node)
            else:
                self.cluster.dog("vdi", "delete", "-f", name, node=node)
            life.ended = life.guest.history.now()
            if not back:
                self.cluster.dog("vdi", "create", name, f"{OBJECTS * 4}M", node=node)
            fresh = self.new_life()
            if back:
                fresh.guest.inherit(self.image(name, tag, node))
            self.lives[name] = fresh


def offset_of(block: int) -> int:
    return block // BLOCKS * 4 * MiB + block % BLOCKS * BLOCK


def let_everybody_work(cluster: SheepCluster, seed: int, seconds: float) -> None:
    """On volumes that are made before and deleted afterwards."""
    for name in NAMES:
        cluster.dog("vdi", "create", name, f"{OBJECTS * 4}M")
    everybody = Everybody(cluster, seed, seconds)
    work = [(everybody.nbd, 5), (everybody.classic, 2), (everybody.dog, 2)]
    threads = [
        threading.Thread(target=everybody.run, args=(each, number)) for each, count in work for number in range(count)
    ]

    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    print(f"seed {seed}: {everybody.done}", flush=True)
    if everybody.failures:
        raise everybody.failures[0]
    assert all(everybody.done.values())
    listed = cluster.dog("vdi", "list", "-r").stdout.decode()
    for name, tags in everybody.tags.items():
        for tag in tags:
            assert f"s {name} " in listed and f" {tag} " in listed, (name, tag, listed)


@pytest.mark.slow
@pytest.mark.parametrize("times", [pytest.param(1, id="short", marks=pytest.mark.covering), pytest.param(4, id="long")])
def test_everybody_sees_one_disk(fresh_cluster: Callable[..., SheepCluster], times: int) -> None:
    """Reads are explained by some order of the writes, snapshots by a moment, and tags are kept."""
    cluster = fresh_cluster(NODES, nbd=True)
    cluster.format()

    let_everybody_work(cluster, SEED, times * SECONDS)


@pytest.mark.soak
@pytest.mark.skipif("SHEEPDOG_SOAK_MINUTES" not in os.environ, reason="runs with ./check --soak")
@pytest.mark.timeout(0)
def test_everybody_for_long(start_cluster: Callable[..., SheepCluster]) -> None:
    """The same with fresh seeds, each on an empty cluster."""
    end = time.monotonic() + 60 * float(os.environ["SHEEPDOG_SOAK_MINUTES"])
    cluster = start_cluster(NODES, nbd=True)
    while time.monotonic() < end:
        cluster.format("-f")
        let_everybody_work(cluster, random.SystemRandom().randrange(1 << 32), min(120, end - time.monotonic()))
