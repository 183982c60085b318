"""``dog store export`` gives the newest blocks that some directories hold, or lists them.

A guest writes while hosts crash, stay away and return, and while their directories are copied. At the end all hosts
crash in the middle of writes. The volume is then exported from every subset of the directories and copies, and each
block that the command does not list is compared with a model of all writes.
"""

import io
import math
import re
import shutil
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from typing import NamedTuple

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog import plugins
from sheepdog.daemon.data.storage.offline import node as offline
from sheepdog.encryption import keyslots
from sheepdog.encryption.luks import HEAD_BYTES, Header
from sheepdog.errors import SheepdogError
from sheepdog_cli.dog import classic

from .cases import seeds
from .directories import Directories
from .guests import BLOCK, Guest, MiB
from .managing import api

OBJECTS, BLOCKS = 3, MiB // BLOCK
USED_BLOCKS = 8  # at the begin of each object, so that writes meet in the same stripes
PASSPHRASE = b"secret"
# A directory cannot know of the writes that others have acknowledged in its last moment. A copy of a running node may
# also lack the generation that would show that another one is older.
UNSEEN_S, UNSEEN_IN_COPY_S = 0.3, 2.5


@dataclass
class Write:
    data: bytes
    began: float
    acknowledged: float = math.inf


class Saved(NamedTuple):
    """A directory. ``moment`` is when its node was last at work in it."""

    argument: str
    host: int
    moment: float
    running: bool = False


class History:
    """One random history, and the model of its volume."""

    def __init__(self, directories, seed):
        self.directories, self.coded, self.encrypted = directories, bool(seed & 1), bool(seed & 2)
        self.writes = {}  # by block of the guest's disk
        self.copies, self.final = [], []
        self.base, self.cipher = 0, None
        self._ended = {}

    async def run(self, simulation):
        self.simulation, self.random = simulation, simulation.fork_random()
        simulation.redundancies = plugins.installed_redundancies()
        hosts, self._directories_max = self.random.choice(((3, 4), (3, 4), (3, 4), (3, 5), (4, 4), (4, 5)))
        self.directories.journals = {host for host in range(hosts) if self.random.random() < 0.2}
        await simulation.start(hosts)
        await simulation.format(
            copies=3 if self.coded else self.random.choice((2, 3)), shift=20, policy=0x11 * self.coded
        )
        await api(simulation, 0).create_volume("disk", OBJECTS * MiB, passphrase=PASSPHRASE if self.encrypted else None)
        if self.encrypted:
            await self._unlock()
        await self._burst()
        for _ in range(self.random.randint(1, 4)):
            await self.random.choice((self._absence, self._absence, self._copy, self._outage, self._snapshot))()
            await self._burst()
        self.members = {node.number for node in simulation.running()}  # of the last epoch
        await self._burst(self._crash_all)
        self.final = [Saved(self.directories.copy(host), host, self._ended[host]) for host in range(hosts)]

    async def _unlock(self):
        guest = await self._guest()
        head = b"".join([await guest.read(at) for at in range(0, HEAD_BYTES, BLOCK)])
        header = Header.read(head)
        offset, length = header.area(0)
        material = await guest._ask(guest.volume.read, offset, length)
        self.base, self.cipher = header.payload_offset, header.cipher(header.open(0, bytes(material), PASSPHRASE))
        await guest.volume.aclose()

    async def _guest(self):
        sheep = self.random.choice(self.simulation.running()).sheep
        return Guest(sheep, await sheep.volumes.open("disk"))

    # ---- events

    async def _burst(self, event=None):
        """One writer for each object. The event comes while they write, and ends them."""
        if event is None:
            # After a minute, the nodes have forgotten which objects were written.
            await trio.sleep(*self.random.choices((0, 3, 65), (60, 30, 1)))
            if self.random.random() < 0.3:
                for node in self.simulation.running():
                    node.sheep.backend.store.upkeep()
        guest = await self._guest()
        async with trio.open_nursery() as writers:
            for index in range(OBJECTS):
                writers.start_soon(self._write, guest, index, 40 if event else self.random.randint(0, 3))
            if event is not None:
                await trio.sleep(self.random.uniform(0, 0.08))
                await event(guest)
                writers.cancel_scope.cancel()
        if any(node.sheep is guest.sheep for node in self.simulation.running()):
            await guest.volume.aclose()

    async def _write(self, guest, index, count):
        for _ in range(count):
            first, blocks = self.random.randrange(USED_BLOCKS), self.random.choice((1, 1, 1, 2, 5))
            if self.random.random() < 0.06:
                first, blocks = 0, self.random.choice((40, BLOCKS))  # past the log, and an exchange of whole shards
            first += index * BLOCKS
            writes = [Write(self.random.randbytes(16) * (BLOCK // 16), trio.current_time()) for _ in range(blocks)]
            for block, write in enumerate(writes, first):
                self.writes.setdefault(block, []).append(write)
            data = b"".join(write.data for write in writes)
            with suppress(SheepdogError):
                await guest.write(
                    self.base + first * BLOCK, self.cipher.encrypt(first * BLOCK, data) if self.cipher else data
                )
                for write in writes:
                    write.acknowledged = trio.current_time()

    async def _kill(self, host):
        self._ended[host] = trio.current_time()
        await self.simulation.kill(host)

    async def _absence(self):
        """A host crashes under the writes, or the absent one returns. A write that was cut off is over afterwards."""
        simulation = self.simulation
        if absent := [node.number for node in simulation.nodes if not node.running]:
            self._maybe_copy(absent[0])
            await simulation.restart(absent[0])
        else:
            await self._burst(lambda _: self._kill(self.random.randrange(len(simulation.nodes))))
        await self._serving()

    async def _serving(self):
        simulation = self.simulation
        members = sorted(node.node.id for node in simulation.running())

        def agree():
            states = [node.sheep.state for node in simulation.running()]
            return all(one.serving and [node.id for node in one.ring.nodes] == members for one in states)

        await simulation.until(agree, "the members to agree")
        if self.random.random() < 0.5:
            await trio.sleep(3)  # otherwise the next writes meet the recovery

    async def _copy(self):
        async def copy(_):
            self._maybe_copy(self.random.choice(self.simulation.running()).number)
            await trio.sleep(self.random.uniform(0, 0.05))

        await self._burst(copy)
        await trio.sleep(self.random.choice((0.1, 3)))

    def _maybe_copy(self, host):
        if len(self.copies) + len(self.simulation.nodes) < self._directories_max:
            running = self.simulation.nodes[host].running
            moment = trio.current_time() if running else self._ended[host]
            self.copies.append(Saved(self.directories.copy(host), host, moment, running))

    async def _crash_all(self, _):
        hosts = [node.number for node in self.simulation.running()]
        for host in self.random.sample(hosts, len(hosts)):
            await self._kill(host)
            await trio.sleep(self.random.choice((0, 0.002, 0.02)))

    async def _outage(self):
        hosts = [node.number for node in self.simulation.running()]
        await self._burst(self._crash_all)
        self._maybe_copy(self.random.choice(hosts))
        for host in hosts:
            await self.simulation.restart(host)
        await self._serving()

    async def _snapshot(self):
        await api(self.simulation, self.simulation.running()[0].number).take_snapshot("disk", "")

    # ---- the model

    def allowed(self, block, since, until):
        """The contents that the block may have had between these moments."""
        writes = [Write(bytes(BLOCK), -math.inf, -math.inf), *self.writes.get(block, ())]
        replaced = max(one.began for one in writes if one.acknowledged <= since)
        return {one.data for one in writes if one.began <= until and one.acknowledged >= replaced}

    def wrong_blocks(self, result, since, until):
        """The blocks that are not listed, and have a content that they had at no time between these moments."""
        plain = result.image[self.base :]
        plain = bytes(self.cipher.decrypt(0, plain)) if self.cipher else plain
        assert len(plain) == OBJECTS * MiB
        unlisted = (block for block in range(OBJECTS * BLOCKS) if not result.lists(self.base + block * BLOCK))
        return [
            block
            for block in unlisted
            if plain[block * BLOCK : (block + 1) * BLOCK]
            not in (self.allowed(block, since, until) if block in self.writes else (bytes(BLOCK),))
        ]


class Result(NamedTuple):
    code: int
    ranges: list
    said: str
    image: bytes

    def lists(self, offset):
        return any(first <= offset <= last for first, last in self.ranges)


def export(target, arguments):
    target.unlink(missing_ok=True)
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        code = classic.run(["dog", "store", "export", "disk", str(target), *arguments])
    ranges = [(int(first), int(last)) for first, last in re.findall(r"bytes (\d+) to (\d+)", out.getvalue())]
    return Result(code, ranges, err.getvalue(), target.read_bytes() if target.exists() else b"")


@pytest.fixture
def directories(monkeypatch, tmp_path):
    monkeypatch.setattr(keyslots, "ARGON2_KIB", 64)
    monkeypatch.setattr(offline, "StoppedNode", cache(offline.StoppedNode))  # each is opened once for all subsets
    made = Directories(monkeypatch, tmp_path / "nodes")
    yield made
    made.close()
    shutil.rmtree(tmp_path / "nodes")


def check(history, subset, result):
    if not result.image:
        assert result.code == 5 and len(subset) < len(history.final), result.said
        return
    newest = max(one.moment for one in subset)
    unseen_s = UNSEEN_IN_COPY_S if any(one.running for one in subset) else UNSEEN_S
    assert history.wrong_blocks(result, newest - unseen_s, newest) == []
    assert result.code == 1 if result.ranges else result.code in (0, 1)
    last = [one for one in history.final if one.host in history.members]
    if len({one.host for one in subset}) < len(last) and newest > min(one.moment for one in last):
        assert "cannot show that they hold the cluster's last state" in result.said
    if set(last) <= set(subset) and not any(one.running for one in subset):
        assert history.wrong_blocks(result, newest, newest) == []
        listed = sum(end + 1 - begin for begin, end in result.ranges)
        assert listed < OBJECTS * MiB, "it lists everything"


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-4"))
def test_every_subset(directories, tmp_path, seed):
    """The two lowest bits of the seed choose an erasure code, and encryption."""
    history = History(directories, seed)
    # The classic setup has the same nodes on a faster driver, which saves most of the simulated time.
    simulate(seed, history.run, setup="classic", thin=True, nosync=False, recovery_delay_s=1.5 * (seed % 3 == 0))
    saved = history.final + history.copies

    for subset in (one for count in range(len(saved)) for one in combinations(saved, count + 1)):
        arguments = [one.argument for one in subset]
        result = export(tmp_path / "image", arguments)
        try:
            check(history, subset, result)
            if len(subset) == len(saved) or history.random.random() < 0.1:
                assert export(tmp_path / "image", arguments[::-1]) == result, "the order of the arguments matters"
        except AssertionError as error:
            error.add_note(f"{subset}\n{result.code} {result.ranges}\n{result.said}{history.simulation.history}")
            raise
