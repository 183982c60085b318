"""Verifying guests on NBD. Each runs on some host, and moves to another one when it loses its connection.

A *remote* guest has a machine of its own, and reaches its gateway over the network. When it gives a request up, that
machine vanishes without closing the connection, and the guest continues on a new one.

Requests cost CPU time, so the guests send them in bursts around the faults and commands, and few in between. On a
write-back volume, a write counts as acknowledged when a flush on the same connection has succeeded.
"""

from dataclasses import dataclass, field, replace

from tests.support.verifying import guest as verifying
from tests.support.verifying.history import NEVER, History

from . import limits, nbd
from .hosts import NBD_PORT
from .plan import ORDINARY, REMOTE, WRITE_BACK
from .requests import Request, draw, regions
from .system.kernel import Host, Process, Waiters, kernel, sleep
from .system.network import LOOPBACK, network

STALL_S = 400.0  # longer than all faults of a round and the healing after them
REMOTE_PATIENCE_S, VANISHED_S = 2.0, 25.0


@dataclass(eq=False)
class Image:
    """A volume, or a snapshot that was taken between the moments ``taken`` of its volume's history."""

    volume: str
    size_bytes: int
    tag: str = ""
    history: History = field(default_factory=History)
    taken: tuple[int, int] | None = None
    content: dict[int, bytes] | None = None  # of a snapshot once it has been read, by the offset of each region
    guests: list = field(default_factory=list)
    kind: str = ORDINARY
    object_bytes: int = 0  # if they are not those of the plan
    is_clone: bool = False
    idle: set = field(default_factory=set)  # the indexes of the objects that the guests do not change now
    fenced: int = NEVER  # the moment of the rules since which no guest's host may write
    restricted_until: int = -1  # a connection from before that moment may be refused its changes

    def choose_idle(self, chance, plan):
        self.idle = set(chance.sample(range(self.size_bytes // plan.object_bytes), chance.choice((0, 1, 1, 2))))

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
        self.gateway = self.random.choice(world.members())
        self.process = Process(self.gateway, name)
        self.patience_s = STALL_S
        self.connection = None
        self._connected = 0  # a moment of the rules
        self._cached = []  # the changes that wait for a flush

    @property
    def plan(self):
        plan = self.world.plan
        return replace(plan, object_bytes=self.image.object_bytes) if self.image.object_bytes else plan

    @property
    def is_remote(self):
        return False

    def regions(self, size_bytes):
        return regions(self.plan, size_bytes)

    def _move_in(self):
        """Returns the address of the gateway."""
        if not self.is_remote:
            self.process.host = self.gateway
            return LOOPBACK
        number = next(self.world.numbers)
        self.process.host = host = Host(f"vm{number}", f"10.0.{1 + number // 250}.{1 + number % 250}")
        network.hosts[host.address] = host
        return self.gateway.address

    def connect(self):
        began_s = kernel.now
        while self.connection is None:
            address, began = self._move_in(), self.world.rules.now()
            try:
                if not self.process.host.powered:
                    raise ConnectionRefusedError("its host is down")
                self.connection = nbd.Connection((address, NBD_PORT), self.image.export, min(self.patience_s, 5.0))
            except OSError as error:
                if kernel.now > began_s + STALL_S:
                    raise AssertionError(f"{self.name} cannot open {self.image.export}: {error}") from None
                sleep(0.3)
                self.gateway = self.random.choice(self.world.members())
            else:
                self.connection.wait_at_most(self.patience_s)
                self._connected = began

    def disconnect(self):
        if self.connection is not None:
            self.connection.close()
            self.connection = None
            self._end(list(self._cached), acknowledged=False)

    def exchange(self, requests):
        """Sends the requests together. Returns the data of the reads that succeeded, by their offsets."""
        history, began_s, flushable = self.image.history, kernel.now, list(self._cached)
        pending, found, where = {}, {}, f"{self.name} on {self.gateway.name}"
        codes, sent = {}, self.world.rules.now()  # on a write-back volume
        is_refused = False
        try:
            for cookie, request in enumerate(requests):
                changes, data = self._changes(request)
                pending[cookie] = history.now(), changes
                self.world.log(f"{where} sends {request} {[one.number for one in changes]}")
                self.connection.send(cookie, *request[:4], data)
            while pending:
                cookie, code, data = self.connection.receive()
                if code == nbd.SHUTDOWN:
                    raise ConnectionAbortedError("the node stops")
                request, (began, changes) = requests[cookie], pending.pop(cookie)
                self.world.log(f"{where} gets {code} to {request}")
                if self.image.kind == WRITE_BACK:
                    self._cached += changes
                    flushable += changes if request.flags & nbd.FUA else ()
                    codes[cookie] = code
                else:
                    self._end(changes, acknowledged=not code)
                if code == nbd.NOT_PERMITTED and self._connected < self.image.restricted_until:
                    kernel.marks["a fenced guest is refused"] += 1
                    is_refused = True
                elif code:
                    self._judge(f"{where} gets error {code} to {request}", request, code, began_s)
                elif request.kind == nbd.READ:
                    self._check(where, request, data, began)
                    found[request.offset] = data
                elif request.kind == nbd.WRITE and not request.zeros:
                    assert sent < self.image.fenced, f"{where} is fenced, but its {request} succeeds"
        except OSError as error:
            assert kernel.now < began_s + STALL_S, f"{where} gets no reply to {requests} for {self.image.export}"
            self.world.log(f"{where} gives up its connection: {error}")
            self.world.left_s[self.connection.port] = kernel.now
            if self.process.host is not self.gateway:
                _vanish(self.process.host)
                sleep(limits.TAKEOVER_S)
            for _, changes in pending.values():  # until now, the node may take a silent client for present
                self._end(changes, acknowledged=False)
                kernel.marks["a guest gives up a write"] += bool(changes)
            self.disconnect()
            self.gateway = self.random.choice(self.world.members())
        if any(codes.values()):
            self._end(list(self._cached), acknowledged=False)
        elif self.connection is not None and any(_flushes(requests[cookie]) for cookie in codes):
            self._end(flushable, acknowledged=True)
            until = self.world.rules.now() if all(map(_flushes, requests)) else sent
            self.world.rules.acknowledgements.check_flushed(self.gateway, self.image.volume, self._connected, until)
        if is_refused:
            self.disconnect()
        return found

    def _end(self, changes, *, acknowledged):
        for change in changes:
            change.end(acknowledged=acknowledged)
        self._cached = [one for one in self._cached if not any(one is change for change in changes)]

    def _parts(self, request):
        """The beginning and the end of the request in each region."""
        last = request.offset + request.length
        parts = (
            (max(begin, request.offset), min(end, last)) for begin, end in self.regions(self.connection.size_bytes)
        )
        return [(begin, end) for begin, end in parts if begin < end]

    def _changes(self, request):
        """The request's changes of the regions, and its data."""
        kind, offset, length, _, zeros = request
        if kind in (nbd.READ, nbd.FLUSH):
            return [], b""
        parts, options = self._parts(request), {"zeros": zeros or kind != nbd.WRITE, "advisory": kind == nbd.TRIM}
        changes = [self.verifier.write(at // self.block_bytes, end - at, **options) for at, end in parts]
        if kind != nbd.WRITE:
            return changes, b""
        data = bytearray(length) if zeros else bytearray(self.random.randbytes(251) * (length // 251 + 1))[:length]
        for (at, end), change in zip(parts, changes, strict=True):
            data[at - offset : end - offset] = change.data
        return changes, data

    def _judge(self, what, request, code, began_s):
        if code == nbd.NO_SPACE and request.kind != nbd.READ and limits.excuses_no_space(self.world, began_s):
            kernel.marks["a guest finds the cluster full"] += 1
        elif code == nbd.IO_ERROR and _flushes(request) and limits.excuses_lost_writes(self.world, self.image):
            kernel.marks["a flush reports lost writes"] += 1
        else:
            raise AssertionError(f"{what} of {self.image.export}")

    def _check(self, where, request, data, began):
        try:
            for at, end in self._parts(request):
                part = data[at - request.offset : end - request.offset]
                self.verifier.check(at // self.block_bytes, part, *(self.image.taken or (began, NEVER)))
        except AssertionError as error:
            raise AssertionError(f"{error}; {where} reads {self.image.export}") from None

    def read_all(self):
        """The content of all regions."""
        content, began_s = {}, kernel.now
        while True:
            self.connect()
            assert self.connection.size_bytes >= self.image.size_bytes, f"{self.image.export} has shrunk"
            missing = [(first, end) for first, end in self.regions(self.image.size_bytes) if first not in content]
            content |= self.exchange([Request(nbd.READ, first, end - first) for first, end in missing])
            if all(first in content for first, _ in missing):
                self.disconnect()
                return content
            assert kernel.now < began_s + STALL_S, f"{self.image.export} stays unreadable"
            sleep(1)


def _vanish(host):
    """When the machine is back, it resets its former connections."""
    kernel.marks["a guest vanishes"] += 1
    host.powered = False
    network.forget(host)
    kernel.after(VANISHED_S, setattr, host, "powered", True)


def _flushes(request):
    return request.kind == nbd.FLUSH or request.flags & nbd.FUA


def read_image(world, image, host=None):
    """Reads and checks a whole image. A snapshot must never change."""
    client, found = Client(world, image, "reader"), []
    client.gateway = host or client.gateway
    client.process.spawn(lambda: found.append(client.read_all())).join()
    if image.tag:
        for offset, data in (image.content or {}).items():
            if (now := found[0][offset]) != data:
                at = offset + next(at for at, pair in enumerate(zip(data, now, strict=True)) if pair[0] != pair[1])
                raise AssertionError(f"the snapshot {image.export} has changed at byte {at}")
        image.content = found[0]


def inherited(world, snapshot):
    """The history of a volume that begins with the content of a snapshot, which has been read."""
    history, size = History(), world.plan.block_bytes
    for offset, data in snapshot.content.items():
        verifying.Guest(history, block_bytes=size).inherit(data, offset // size)
    return history


class Actor:
    """A client that takes a ``step`` whenever a burst asks for one, and every few seconds unless the guests rest."""

    def begin(self):
        self._due, self._stopping, self._woken = 0, False, Waiters()
        self._thread = self.process.spawn(self._run)

    def burst(self, batches):
        self._due = max(self._due, batches)
        self._woken.wake_all()

    @property
    def is_busy(self):
        return bool(self._due)

    def wait_until_idle(self):
        while self._due:
            sleep(0.02)

    def stop(self):
        self._stopping = True
        self._woken.wake_all()
        self._thread.join()

    def _run(self):
        while not self._stopping:
            self._woken.wait_for(lambda: self._due or self._stopping, self.random.uniform(0.5, 8))
            if not self._stopping and (self._due or kernel.now > self.world.resting_until_s):
                self.step()
                self._due = max(0, self._due - 1)


class Guest(Client, Actor):
    def __init__(self, world, image):
        super().__init__(world, image, f"guest{next(world.numbers)}")
        self.patience_s = self.random.choice((STALL_S, STALL_S, 3.0))
        self.begin()
        image.guests.append(self)

    @property
    def is_remote(self):
        return REMOTE in self.world.plan.habits

    def step(self):
        if self.is_remote and self.process.host is self.gateway:  # it has been running since the cluster was built
            self.disconnect()
        if self.is_remote:  # it gets no reset from a gateway that has lost its power
            self.patience_s = min(self.patience_s, REMOTE_PATIENCE_S)
        self.connect()
        what = self.random, self.plan, self.image, self.connection.size_bytes
        self.exchange([draw(*what) for _ in range(self.random.choice((1, 1, 2, 3)))])

    def _run(self):
        super()._run()
        self.disconnect()

    def stop(self):
        super().stop()
        self.image.guests.remove(self)


class Hypervolume(Guest):
    """The guest of a volume whose map is a B-tree."""

    def __init__(self, world, image):
        self._moments = []  # pairs of a time and a moment of the history
        super().__init__(world, image)

    def step(self):
        super().step()
        self._moments.append((kernel.now, self.image.history.now()))

    def settle(self, since_s):
        self.image.history.settle(max((moment for at_s, moment in self._moments if at_s <= since_s), default=0))

    def check(self):
        read_image(self.world, self.image)
