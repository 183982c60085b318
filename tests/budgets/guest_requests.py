"""Makes a cluster as ``sheep init`` does, and counts each kind of guest request on it.

The guest uses node 0. Placement follows from the nodes' ports, which differ in each run, so the guest uses only objects
that are placed on ``ORDER``, like their inodes and ledgers. Their primary is another node, as for most objects.
"""

import itertools
from contextlib import ExitStack, contextmanager
from functools import partial

from sheepdog.client import admin
from sheepdog.client.management import Client
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid, ledger_oid
from sheepdog.model.placement import Placing
from sheepdog.model.ring import Ring
from sheepdog.testing.processes.cluster import SheepCluster

from .lockstep import HANG_S, Guest, restarted_in_lockstep
from .table import MEASURES, part

KiB, MiB = 1 << 10, 1 << 20
OBJECT_BYTES = 4 * MiB
OBJECTS = 1 << 16  # of a volume
DATA = b"sheepdog" * (MiB // 8)  # what each stored object begins with
ORDER = [1, 2, 0]
SAMPLES = 5  # first requests, each to another object
REPEATS = 3  # counted requests to one object
WARM_UP = 6  # requests to an object, after which the gateway has its write lease

# Each is called with the guest, the offset of a stored object, and the number of earlier requests to that object.
ON_STORED_OBJECTS = {
    "read 4 KiB": lambda guest, at, turn: guest.read(at + turn * 4 * KiB, 4 * KiB),
    "read 1 MiB": lambda guest, at, turn: guest.read(at, MiB),
    "overwrite 4 KiB": lambda guest, at, turn: guest.write(at + turn * 4 * KiB, DATA[: 4 * KiB]),
    "overwrite 64 KiB": lambda guest, at, turn: guest.write(at + turn * 64 * KiB, DATA[: 64 * KiB]),
    "overwrite 1 MiB": lambda guest, at, turn: guest.write(at, DATA),
    "trim 64 KiB": lambda guest, at, turn: guest.trim(at + turn * 64 * KiB, 64 * KiB),
}
MAIN_REQUESTS = ("read 4 KiB", "overwrite 4 KiB", "overwrite 1 MiB")
OVERWRITE = ON_STORED_OBJECTS["overwrite 4 KiB"]


class Volume:
    """A new volume, and the offsets of those of its objects that are placed on ``ORDER``.

    A change costs more if it is the first in its 4 KiB block of the inode. So the objects are neighbours there, and
    those of a ``shared`` volume, which gets snapshots, are all far apart.
    """

    def __init__(self, cluster, api, prefix, *, stored, shared=False, write_back=False):
        with cluster.connect() as connection:
            ring = Ring(admin.node_list(connection.request))
        ports = [cluster.sheep[index].port for index in ORDER]

        def is_placed(oid):
            return [node.id.port for node in Placing().nodes_of(ring, oid, len(ORDER))] == ports

        for number in itertools.count():
            self.name = f"{prefix}-{number}"
            vid = vdi_hash(self.name.encode())
            if all(is_placed(inode_oid(vid + snapshots)) for snapshots in range(3 if shared else 1)):
                break
        api.create_volume(self.name, OBJECTS * OBJECT_BYTES, write_back=write_back)

        def offsets(start):
            for index in range(start, OBJECTS):
                oid = data_oid(vid, index)
                ledgers = [ledger_oid(oid), ledger_oid(data_oid(vid + 1, index))] if shared else []
                if all(map(is_placed, [oid, *ledgers])):
                    yield index * OBJECT_BYTES

        if shared:
            self.stored = [next(offsets(number * OBJECTS // stored)) for number in range(stored)]
        else:
            found = list(itertools.islice(offsets(0), stored + SAMPLES))
            self.stored, self.holes = found[:stored], found[stored:]
        self._address = f"{cluster.sheep[0].host}:{cluster.sheep[0].nbd_port}"
        with self.opened() as guest:
            for at in self.stored:
                guest.write(at, DATA)
            guest.flush()

    @contextmanager
    def opened(self, lockstep=None):
        with Guest.connect(self._address, timeout_s=HANG_S) as guest:
            guest.go(self.name)
            guest.lockstep = lockstep
            yield guest


def median(samples):
    """For each measure, the counts of the sample with the median total. It ignores a file that grows now and then."""
    by_measure = ([part(sample, measure) for sample in samples] for measure in MEASURES)
    return {
        measure: sorted(parts, key=lambda counts: counts.total())[len(parts) // 2]
        for measure, parts in zip(MEASURES, by_measure, strict=True)
    }


class Bench:
    """Counts requests on a cluster that has just restarted."""

    def __init__(self, lockstep):
        self._lockstep = lockstep

    def first(self, request, guest, offsets):
        """The counts of the first request to an object."""
        with self._lockstep.held():
            return median([self._lockstep.count(partial(request, guest, at, 0)) for at in offsets])

    def repeated(self, request, guest, at, *, before=lambda *_: None):
        """The counts of a request to an object that is in use."""
        guest.flush()  # only then does a gateway cache the writes of a write-back volume
        for turn in range(1, WARM_UP + 1):
            request(guest, at, turn)
        samples = []
        with self._lockstep.held():
            for turn in range(WARM_UP + 1, WARM_UP + 1 + REPEATS):
                before(guest, at, turn)
                samples.append(self._lockstep.count(partial(request, guest, at, turn)))
        return median(samples)

    def planted(self, request, regressions):
        """The counts of one request with each regression."""
        found = {}
        with self._lockstep.held():
            for regression in regressions:
                self._lockstep.ask_all("plant", regression)
                found[regression] = median([self._lockstep.count(request)])
                self._lockstep.ask_all("plant", None)
        return found


def flush(guest, *_):
    guest.flush()


def measure(base, *, redundancy, disks=None, every_request=False, regressions=()):
    """Returns the counts by request and state of the cache, and those of a cached overwrite with each regression.

    :param disks: the directory for the data disks, if the nodes have such.
    :param every_request: otherwise only the main ones, the first write and the write after a snapshot.
    """
    requests = ON_STORED_OBJECTS if every_request else {name: ON_STORED_OBJECTS[name] for name in MAIN_REQUESTS}
    with ExitStack() as stack:
        cluster = SheepCluster(
            3, setup="init", driver="raft", thin=True, store="plain", redundancy=redundancy, base=base,
            disks=[[disks / f"disk{index}"] if disks else [] for index in range(3)], start_s=HANG_S,
            options=("-l", "dst=stdout,level=info"),
        )  # fmt: skip
        stack.enter_context(cluster).format()
        with Client(cluster.address()) as api:
            plain = Volume(cluster, api, "plain", stored=len(requests) * SAMPLES)
            shared = Volume(cluster, api, "shared", stored=SAMPLES, shared=True)
            api.take_snapshot(shared.name, "first")
            write_back = Volume(cluster, api, "write-back", stored=1, write_back=True) if every_request else None
        lockstep = stack.enter_context(restarted_in_lockstep(cluster))
        lockstep.ask_all("upkeep")
        bench, found = Bench(lockstep), {}

        with plain.opened(lockstep) as guest:
            for number, (name, request) in enumerate(requests.items()):
                offsets = plain.stored[number * SAMPLES :][:SAMPLES]
                found[name, "uncached"] = bench.first(request, guest, offsets)
                found[name, "cached"] = bench.repeated(request, guest, offsets[0])
            found["first write 4 KiB", "new"] = bench.first(OVERWRITE, guest, plain.holes)
            found["flush", "cached"] = bench.repeated(flush, guest, plain.stored[0], before=OVERWRITE)
            planted = bench.planted(partial(OVERWRITE, guest, plain.stored[0], 0), regressions)
        with shared.opened(lockstep) as guest, Client(cluster.address()) as api:
            found["write 4 KiB after a snapshot", "uncached"] = bench.first(OVERWRITE, guest, shared.stored)
            api.take_snapshot(shared.name, "second")
            found["write 4 KiB after a snapshot", "cached"] = bench.first(OVERWRITE, guest, shared.stored)
        if write_back is not None:
            with write_back.opened(lockstep) as guest:
                at = write_back.stored[0]
                found["write-back: overwrite 4 KiB", "cached"] = bench.repeated(OVERWRITE, guest, at)
                found["write-back: flush", "cached"] = bench.repeated(flush, guest, at, before=OVERWRITE)
        return found, planted
