"""Verifying guests on NBD. Each runs on some host, and moves to another one when it loses its connection.

Requests cost CPU time, so the guests send them in bursts around the faults and commands, and few in between. They use
only the blocks on both sides of each object boundary.
"""

import itertools
from dataclasses import dataclass, field

from sheepdog.testing.verifying import guest as verifying
from sheepdog.testing.verifying.history import NEVER, History

from . import limits, nbd
from .hosts import NBD_PORT
from .system.kernel import Process, Waiters, kernel, sleep

REACH = 12  # blocks on each side of a boundary
LENGTHS = (1, 1, 1, 1, 2, 3, 4, 8, 20)  # in blocks; the largest bypass the write log
STALL_S = 300.0  # longer than all faults of a round and the healing after them
KINDS = {nbd.WRITE: 12, nbd.READ: 7, nbd.FLUSH: 1, nbd.TRIM: 1, nbd.WRITE_ZEROES: 1}


@dataclass(eq=False)
class Image:
    """A volume, or a snapshot that was taken between the moments ``taken`` of its volume's history."""

    volume: str
    size_bytes: int
    tag: str = ""
    history: History = field(default_factory=History)
    taken: tuple[int, int] | None = None
    content: dict[int, bytes] | None = None  # of a snapshot once it has been read, by the first block of each region
    guests: list = field(default_factory=list)

    @property
    def export(self):
        return f"{self.volume}@{self.tag}" if self.tag else self.volume


class Client:
    """A program that uses one export through the node of its host."""

    def __init__(self, world, image, name):
        self.world, self.image, self.name = world, image, name
        self.random = world.random(f"{name} {next(world.numbers)}")
        self.block_bytes = world.plan.block_bytes
        self.verifier = verifying.Guest(image.history, name, self.block_bytes)
        self.process = Process(self.random.choice(world.members()), name)
        self.patience_s = STALL_S
        self.connection = None

    def regions(self, size_bytes):
        """The first block and the end of each range that guests use."""
        blocks, step = size_bytes // self.block_bytes, self.world.plan.object_bytes // self.block_bytes
        return [(max(at - REACH, 0), min(at + REACH, blocks)) for at in range(0, blocks + 1, step)]

    def connect(self):
        began_s = kernel.now
        while self.connection is None:
            host = self.process.host
            try:
                if not host.powered:
                    raise ConnectionRefusedError("its host is down")
                self.connection = nbd.Connection(NBD_PORT, self.image.export, min(self.patience_s, 5.0))
            except OSError as error:
                if kernel.now > began_s + STALL_S:
                    raise AssertionError(f"{self.name} cannot open {self.image.export}: {error}") from None
                sleep(0.3)
                self.process.host = self.random.choice(self.world.members())
            else:
                self.connection.wait_at_most(self.patience_s)

    def disconnect(self):
        if self.connection is not None:
            self.connection.close()
            self.connection = None

    def exchange(self, requests):
        """Sends the requests (kind, first block, count) together. Returns the data of the reads that succeeded."""
        history, began_s, size = self.image.history, kernel.now, self.block_bytes
        pending, found, where = {}, {}, f"{self.name} on {self.process.host.name}"
        try:
            for cookie, (kind, first, count) in enumerate(requests):
                changes = self._changes(kind, first, count)
                pending[cookie] = history.now(), changes
                self.world.log(f"{where} sends {kind} for {first}+{count} {[one.number for one in changes]}")
                data = changes[0].data if kind == nbd.WRITE else b""
                self.connection.send(cookie, kind, first * size, count * size, data)
            while pending:
                cookie, code, data = self.connection.receive()
                if code == nbd.SHUTDOWN:
                    raise ConnectionAbortedError("the node stops")
                (kind, first, count), (began, changes) = requests[cookie], pending.pop(cookie)
                self.world.log(f"{where} gets {code} to {kind} for {first}+{count}")
                for change in changes:
                    change.end(acknowledged=not code)
                if code:
                    self._judge(f"{where} gets error {code} to request {kind} for {first}+{count}", kind, code, began_s)
                elif kind == nbd.READ:
                    self._check(where, first, data, began)
                    found[first] = data
        except OSError as error:
            assert kernel.now < began_s + STALL_S, f"{where} gets no reply to {requests} for {self.image.export}"
            self.world.log(f"{where} gives up its connection: {error}")
            for change in itertools.chain.from_iterable(changes for _, changes in pending.values()):
                change.end(acknowledged=False)
                kernel.marks["a guest gives up a write"] += 1
            self.disconnect()
            self.process.host = self.random.choice(self.world.members())
        return found

    def _changes(self, kind, first, count):
        if kind in (nbd.READ, nbd.FLUSH):
            return []
        parts = [
            (max(begin, first), min(end, first + count)) for begin, end in self.regions(self.connection.size_bytes)
        ]
        options = {"zeros": kind != nbd.WRITE, "advisory": kind == nbd.TRIM}
        return [self.verifier.write(at, (end - at) * self.block_bytes, **options) for at, end in parts if at < end]

    def _judge(self, what, kind, code, began_s):
        if code == nbd.NO_SPACE and kind != nbd.READ and limits.excuses_no_space(self.world, began_s):
            kernel.marks["a guest finds the cluster full"] += 1
        else:
            assert limits.excuses_errors(self.world), f"{what} of {self.image.export}"
            kernel.marks["a guest gets an excused error"] += 1

    def _check(self, where, first, data, began):
        try:
            self.verifier.check(first, data, *(self.image.taken or (began, NEVER)))
        except AssertionError as error:
            raise AssertionError(f"{error}; {where} reads {self.image.export}") from None

    def read_all(self):
        """The content of all regions."""
        content, began_s = {}, kernel.now
        while True:
            self.connect()
            assert self.connection.size_bytes >= self.image.size_bytes, f"{self.image.export} has shrunk"
            missing = [(first, end) for first, end in self.regions(self.image.size_bytes) if first not in content]
            content |= self.exchange([(nbd.READ, first, end - first) for first, end in missing])
            if all(first in content for first, _ in missing):
                self.disconnect()
                return content
            assert kernel.now < began_s + STALL_S, f"{self.image.export} stays unreadable"
            sleep(1)


def read_image(world, image, host=None):
    """Reads and checks a whole image. A snapshot must never change."""
    client, found = Client(world, image, "reader"), []
    client.process.host = host or client.process.host
    client.process.spawn(lambda: found.append(client.read_all())).join()
    if image.tag:
        assert image.content in (None, found[0]), f"the snapshot {image.export} has changed"
        image.content = found[0]


def inherited(world, snapshot):
    """The history of a volume that begins with the content of a snapshot, which has been read."""
    history, size = History(), world.plan.block_bytes
    for first, data in snapshot.content.items():
        verifying.Guest(history, block_bytes=size).inherit(data, first)
    return history


class Guest(Client):
    def __init__(self, world, image):
        super().__init__(world, image, f"guest{next(world.numbers)}")
        self.patience_s = self.random.choice((STALL_S, STALL_S, 3.0))
        self._due, self._stopping, self._woken = 0, False, Waiters()
        self._thread = self.process.spawn(self._run)
        image.guests.append(self)

    def burst(self, batches):
        self._due = max(self._due, batches)
        self._woken.wake_all()

    def wait_until_idle(self):
        while self._due:
            sleep(0.02)

    def stop(self):
        self._stopping = True
        self._woken.wake_all()
        self._thread.join()
        self.image.guests.remove(self)

    def _run(self):
        while not self._stopping:
            if self._due or not self._woken.wait_for(lambda: self._due or self._stopping, self.random.uniform(0.5, 4)):
                self.connect()
                self.exchange([self._request() for _ in range(self.random.choice((1, 1, 2, 3)))])
                self._due = max(0, self._due - 1)
        self.disconnect()

    def _request(self):
        chance, size_bytes = self.random, self.connection.size_bytes
        (kind,) = chance.choices(list(KINDS), KINDS.values())
        if kind == nbd.FLUSH:
            return kind, 0, 0
        if kind in (nbd.TRIM, nbd.WRITE_ZEROES) and chance.random() < 0.4:
            object_bytes = self.world.plan.object_bytes
            return (
                kind,
                chance.randrange(0, size_bytes, object_bytes) // self.block_bytes,
                object_bytes // self.block_bytes,
            )
        first, end = chance.choice(self.regions(size_bytes))
        count = min(end - first, chance.choice(LENGTHS) * (2 if kind == nbd.READ else 1))
        return kind, chance.randint(first, end - count), count
