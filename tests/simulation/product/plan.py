"""What a seed draws before its run: the shape of the cluster, and the kinds of faults and commands."""

import random
from dataclasses import dataclass, replace

KiB, MiB = 1 << 10, 1 << 20
PLAIN, DATA_DISK, TWO_DISKS, TWO_NODES, WITNESS = "one disk", "data disk", "two data disks", "two nodes", "witness"
ORDINARY, WRITE_BACK, PREALLOCATED, ENCRYPTED = "ordinary", "write-back", "preallocated", "encrypted"
VOLUMES = (ORDINARY, WRITE_BACK, PREALLOCATED, ORDINARY, ENCRYPTED, WRITE_BACK, ORDINARY)
"""The kind of the first volume of consecutive clusters."""
SEQUENCES = ("", "reboot", "", "comings_and_goings", "", "relay", "", "comings_and_goings")
"""For consecutive seeds, the method of ``absences`` with which the first round begins."""
LAYOUTS = ((9, 5, 2, 1.5), (0, 1, 6, 0))
"""Weights of hosts with one disk, a data disk, two data disks and two nodes. Every third cluster has the first."""
SEEDS_PER_CLUSTER = 4  # building a cluster costs half as much as the faults do, so consecutive seeds share one
REDUNDANCIES = {"2": (2, 1), "3": (3, 2), "2:1": (3, 1), "2:2": (4, 2), "4:1": (5, 1), "4:2": (6, 2)}
"""The hosts that each needs, and how many of them may fail."""
SHAPES = (
    (3, "3"), (2, "2"), (3, "2:1"), (4, "2:2"), (4, "2"), (2, "2"), (6, "4:2"), (3, "3"), (3, "2:1"), (3, "2"),
    (2, "2"), (3, "3"), (5, "4:1"), (3, "2:1"), (4, "2"), (4, "3"), (5, "2:2"), (7, None), (3, "3"), (2, "2"),
)  # fmt: skip
"""The hosts and the default redundancy of consecutive clusters, so that every hunt has each. None stands for any."""
FAULTS = {
    "power_cut": 5, "outage": 3, "kill": 4, "terminate": 1, "pause": 1, "block_port": 4, "cut_off": 2, "slow_disk": 2,
    "hanging_disk": 2, "full_disk": 2, "bad_bits": 3, "missing_files": 3, "wrong_clock": 2, "lost_disk": 5,
    "bad_sectors": 4, "read_errors": 2, "short_reads": 1, "failing_writes": 3, "bad_last_record": 1, "reboots": 4,
    "absent_disks": 4,
}  # fmt: skip
CRASHES = ("outage", "kill", "power_cut")
DISK_FAULTS = ("lost_disk", "absent_disks")  # they need a data disk
LARGE, CROWDED, REMOTE, IDLE = "large requests", "crowded volume", "remote guests", "idle minutes"
HYPERVOLUME, ATTRIBUTES, S3 = "hypervolume", "attributes", "S3"
HABITS = {LARGE: 0.15, CROWDED: 0.25, REMOTE: 0.4, IDLE: 0.12, HYPERVOLUME: 0.15, ATTRIBUTES: 0.2}
"""What the clients do, and in which share of the seeds."""
COMMANDS = {
    "snapshot": 6, "clone": 3, "create": 1, "delete": 1, "delete_snapshot": 2, "resize": 2, "roll_back": 2, "move": 3,
    "join": 2, "drain": 2, "plug": 1, "drain_disk": 1, "maintenance": 1, "compare": 3, "alter_copies": 3,
    "move_to_class": 4, "flatten": 3, "fence": 2,
    "expire": 4,
}  # fmt: skip


@dataclass(frozen=True)
class Plan:
    """
    :param hosts: the layout of each host of the first cluster.
    :param redundancies: the cluster's default, and others that volumes may have.
    :param block_bytes: the unit of the guests' requests.
    :param log_bytes: of a node's write log.
    :param raft_entries: a Raft server takes a snapshot after so many.
    :param period_s: of a node's upkeep, in which objects become idle and records of writes expire.
    :param degraded_writes: the cluster has that setting.
    :param volume: the kind of the first volume.
    :param sequence: as in ``SEQUENCES``.
    :param habits: from ``HABITS``.
    :param moments: the kinds of ``moments`` for which crashes wait.
    :param serves_s3: the nodes do, and a client stores objects there.
    :param survivals: for each power cut, one of these is the probability that something unflushed survives.
    :param disk_class: of the first volume, or empty. Some hosts have disks of another class.
    :param moves_blocks: the stores merge any two layers of a kind, and empty the last pack after each start.
    :param planted: the name of a bug in ``planted``.
    :param mutation: a change of the product (``tests.mutations``).
    :param probed: the files in which the run records the branches that it takes.
    """

    seed: int
    hosts: tuple[str, ...]
    redundancies: tuple[str, ...]
    faults: tuple[str, ...]
    commands: tuple[str, ...]
    rounds: int
    object_bytes: int
    block_bytes: int
    grace_s: int
    log_bytes: int
    raft_entries: int
    cache_misses: float
    period_s: float
    degraded_writes: bool
    volume: str
    sequence: str
    habits: tuple[str, ...] = ()
    moments: tuple[str, ...] = ()
    serves_s3: bool = False
    survivals: tuple[float, ...] = (0.0, 0.5, 0.5, 0.9)
    disk_class: str = ""
    moves_blocks: bool = False
    planted: str = ""
    mutation: tuple = ()
    probed: tuple[str, ...] = ()

    @classmethod
    def draw(cls, seed, **fixed):
        """Each seed has only a few kinds of faults, commands and habits, so that those meet often (swarm testing).

        :param fixed: fields that a test does not leave to the seed.
        """
        chance, own = random.Random(f"cluster {seed // SEEDS_PER_CLUSTER}"), random.Random(f"plan {seed}")
        count, default = SHAPES[seed // SEEDS_PER_CLUSTER % len(SHAPES)]
        weights = LAYOUTS[seed // SEEDS_PER_CLUSTER % 3 > 0]
        hosts = chance.choices((PLAIN, DATA_DISK, TWO_DISKS, TWO_NODES), weights, k=count)
        fitting = [name for name, (needed, _) in REDUNDANCIES.items() if needed <= count]
        redundancies = [default or chance.choice(fitting), *chance.choices(fitting, k=chance.choice((0, 1)))]
        if count < 7 and chance.random() < (0.9 if count == 2 else 0.1):
            hosts.append(WITNESS)
        has_disks = not {DATA_DISK, TWO_DISKS}.isdisjoint(hosts)
        faults = _some(own, {name: weight for name, weight in FAULTS.items() if has_disks or name not in DISK_FAULTS})
        habits = [name for name, share in HABITS.items() if own.random() < share and (name != IDLE or count < 5)]
        moments = _moments(seed, own, is_coded=":" in redundancies[0])
        if moments:
            faults.insert(0, "outage" if "coded write" in moments else own.choice(CRASHES))
        if {"coded write", "large write"}.intersection(moments):
            habits.append(LARGE)
        plan = cls(
            seed,
            tuple(hosts),
            tuple(dict.fromkeys(redundancies)),
            faults=tuple(dict.fromkeys(faults)),
            commands=tuple(dict.fromkeys(_some(own, COMMANDS) + _some(own, COMMANDS))),
            rounds=own.choice((1, 1, 1, 2)) if count < 4 else 1,  # each host costs CPU time
            object_bytes=chance.choice((MiB,) * 5 + (4 * MiB,)),
            block_bytes=chance.choice((4096, 4096, 4096, 512)),
            grace_s=chance.choice((2, 5, 600)),
            log_bytes=chance.choice((512 * KiB, 512 * KiB, 4 * MiB)),
            raft_entries=chance.choice((40, 200, 5000)),
            cache_misses=chance.choice((0.0, 0.1, 0.9)),
            period_s=chance.choice((2.0, 2.0, 2.0, 30.0)),
            degraded_writes=chance.random() < 0.7 or (count, default) == (4, "2"),
            volume=VOLUMES[seed // SEEDS_PER_CLUSTER % len(VOLUMES)],
            sequence=SEQUENCES[seed % len(SEQUENCES)],
            habits=tuple(dict.fromkeys(habits)),
            moments=moments,
            disk_class="ssd" * (chance.random() < 0.2),
            moves_blocks=chance.random() < 0.5,
            serves_s3=chance.random() < 0.2,
        )
        return replace(plan, **fixed)

    @property
    def cluster(self):
        """The part of the plan that counts before the first fault."""
        seed = self.seed // SEEDS_PER_CLUSTER
        lists = dict.fromkeys(("faults", "commands", "habits", "moments", "survivals"), ())
        return replace(self, seed=seed, rounds=0, sequence="", **lists)

    @property
    def tolerance(self):
        """Every volume survives the loss of so many hosts."""
        return min(REDUNDANCIES[name][1] for name in self.redundancies)

    def class_of(self, host):
        """The class of the disks of the host with that number. The first volume's class has a zone for each shard."""
        needed = max(REDUNDANCIES[name][0] for name in self.redundancies)
        return self.disk_class and ("hdd" if host == needed else self.disk_class)

    @property
    def features(self):
        """Words for the statistics of a hunt."""
        count = sum(layout != WITNESS for layout in self.hosts)
        classes = ["disk classes"] * bool(self.disk_class)
        return [
            f"{count} hosts",
            *classes,
            *self.habits,
            *[S3] * self.serves_s3,
            *dict.fromkeys(self.hosts),
            *(f"redundancy {name}" for name in self.redundancies),
        ]


def _some(chance, weights):
    return chance.choices(list(weights), weights.values(), k=chance.choice((1, 2, 2)))


def _moments(seed, chance, *, is_coded):
    """Of the seeds of a cluster, the first interrupts the guests' changes, and the third the operator's commands."""
    if seed % SEEDS_PER_CLUSTER == 0:
        return ("coded write",) if is_coded else tuple(chance.sample(("large write", "checkpoint", "lease"), 2))
    if seed % SEEDS_PER_CLUSTER == 2:
        return chance.choice((("child",), ("child", "deletion")))
    return ()
