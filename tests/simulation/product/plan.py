"""What a seed draws before its run: the shape of the cluster, and the kinds of faults and commands."""

import random
from dataclasses import dataclass, replace

KiB, MiB = 1 << 10, 1 << 20
PLAIN, DATA_DISK, TWO_DISKS, TWO_NODES, WITNESS = "one disk", "data disk", "two data disks", "two nodes", "witness"
ORDINARY, WRITE_BACK, PREALLOCATED, ENCRYPTED = "ordinary", "write-back", "preallocated", "encrypted"
VOLUMES = (ORDINARY, WRITE_BACK, PREALLOCATED, ORDINARY, ENCRYPTED, WRITE_BACK, ORDINARY)
"""The kind of the first volume of consecutive clusters."""
SEQUENCES = ("", "reboot", "", "relay")
"""For the seeds of one cluster, the method of ``absences`` that takes the place of the first round's first fault."""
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
}  # fmt: skip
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
    survivals: tuple[float, ...] = (0.0, 0.5, 0.5, 0.9)
    disk_class: str = ""
    moves_blocks: bool = False
    planted: str = ""
    mutation: tuple = ()
    probed: tuple[str, ...] = ()

    @classmethod
    def draw(cls, seed, **fixed):
        """Each run leaves out some faults and commands, so that the others meet more often.

        :param fixed: fields that a test does not leave to the seed.
        """
        chance, own = random.Random(f"cluster {seed // SEEDS_PER_CLUSTER}"), random.Random(f"plan {seed}")
        count, default = SHAPES[seed // SEEDS_PER_CLUSTER % len(SHAPES)]
        hosts = chance.choices((PLAIN, DATA_DISK, TWO_DISKS, TWO_NODES), (9, 5, 2, 1.5), k=count)
        fitting = [name for name, (needed, _) in REDUNDANCIES.items() if needed <= count]
        redundancies = [default or chance.choice(fitting), *chance.choices(fitting, k=chance.choice((0, 1)))]
        if count < 7 and chance.random() < (0.9 if count == 2 else 0.1):
            hosts.append(WITNESS)
        plan = cls(
            seed,
            tuple(hosts),
            tuple(dict.fromkeys(redundancies)),
            faults=tuple(name for name in FAULTS if own.random() < 0.5) or ("power_cut",),
            commands=tuple(name for name in COMMANDS if own.random() < 0.6) or ("snapshot",),
            rounds=own.choice((1, 1, 2)),
            object_bytes=chance.choice((MiB,) * 5 + (4 * MiB,)),
            block_bytes=chance.choice((4096, 4096, 4096, 512)),
            grace_s=chance.choice((2, 5, 600)),
            log_bytes=chance.choice((512 * KiB, 512 * KiB, 4 * MiB)),
            raft_entries=chance.choice((40, 200, 5000)),
            cache_misses=chance.choice((0.0, 0.1, 0.9)),
            period_s=chance.choice((2.0, 2.0, 2.0, 30.0)),
            degraded_writes=chance.random() < 0.7 or (count, default) == (4, "2"),
            volume=VOLUMES[seed // SEEDS_PER_CLUSTER % len(VOLUMES)],
            sequence=SEQUENCES[seed % SEEDS_PER_CLUSTER],
            disk_class="ssd" * (chance.random() < 0.2),
            moves_blocks=chance.random() < 0.5,
        )
        return replace(plan, **fixed)

    @property
    def cluster(self):
        """The part of the plan that counts before the first fault."""
        seed = self.seed // SEEDS_PER_CLUSTER
        return replace(self, seed=seed, faults=(), commands=(), rounds=0, sequence="", survivals=())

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
            *dict.fromkeys(self.hosts),
            *(f"redundancy {name}" for name in self.redundancies),
        ]
