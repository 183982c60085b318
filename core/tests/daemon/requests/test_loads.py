"""What is counted for each volume: by name, in bounded memory, and without a step back."""

from sheepdog.daemon.data.requests import loads
from sheepdog.daemon.data.requests.loads import IDLE_S, READ, VIDS_MAX, VOLUMES_MAX, WRITE, Loads


class Counted:
    """Loads of volumes ``name of a vid``, and a clock that the test turns."""

    def __init__(self, name_of=lambda vid: b"%d" % vid):
        self.now = 0.0
        self.loads = Loads(lambda: self.now, name_of)
        self.answers = []

    def ask(self, vid, kind=READ, *, length=4096, took_s=0.001, error=0):
        done = self.loads.timed(kind, vid, length, lambda *answer: self.answers.append(answer))
        self.now += took_s
        done(error, b"data")


def test_counts_what_was_answered():
    """A request counts once it has ended, with its bytes, its duration and whether it failed; the answer passes."""
    counted = Counted()
    counted.loads.timed(READ, 7, 4096, print)  # has no answer yet
    counted.ask(7, took_s=0.0009)
    counted.ask(7, took_s=0.0011, error=5)
    counted.ask(7, WRITE, length=512, took_s=1000.0)

    total, volumes = counted.loads.snapshot()

    read, write = volumes[b"7"]["read"], volumes[b"7"]["write"]
    assert counted.answers == [(0, b"data"), (5, b"data"), (0, b"data")]
    assert (read.bytes, read.failed, read.durations.count, round(read.durations.seconds, 6)) == (8192, 1, 2, 0.002)
    assert (read.durations.counts[10], read.durations.counts[11]) == (1, 1)  # below 1,024 and 2,048 microseconds
    assert write.durations.counts[-1] == write.durations.count == 1
    assert {kind: load for kind, load in total.items() if load.durations.count} == volumes[b"7"]


def test_names_outlive_vids():
    """A volume that continues under another vid after a snapshot keeps its counters. A vid may get another name."""
    names = {7: b"disk", 8: b"disk"}
    counted = Counted(lambda vid: names.get(vid, b""))
    counted.ask(7)
    counted.ask(8)
    counted.loads.snapshot()
    names[7] = b"other"
    counted.ask(7)
    counted.ask(9)  # its name is unknown

    _, volumes = counted.loads.snapshot()

    assert {name: kinds["read"].durations.count for name, kinds in volumes.items()} == {b"disk": 2, b"other": 1, b"": 1}


def test_ten_thousand_volumes():
    """Places are few: the others count together until a place is free, and nothing is ever lost from the whole."""
    counted = Counted()
    for vid in range(10_000):
        counted.ask(vid, took_s=0.00001)
    total, volumes = counted.loads.snapshot()

    assert len(volumes) == VOLUMES_MAX + 1
    assert volumes[b""]["read"].durations.count == 10_000 - VOLUMES_MAX
    assert total["read"].durations.count == 10_000
    assert len(counted.loads._by_vid) <= VIDS_MAX

    counted.now += IDLE_S
    counted.ask(5)
    counted.ask(9_999)  # no counters are free before the next ``look``
    _, volumes = counted.loads.snapshot()
    counted.ask(9_999)
    total, volumes = counted.loads.snapshot()

    assert {name: kinds["read"].durations.count for name, kinds in volumes.items()} == {
        b"5": 2, b"9999": 1, b"": 10_001 - VOLUMES_MAX
    }  # fmt: skip
    assert total["read"].durations.count == 10_003


def test_kinds_have_names():
    """Each kind of request is shown by its own word."""
    assert [loads.KINDS[kind] for kind in (loads.READ, loads.WRITE, loads.DISCARD)] == ["read", "write", "discard"]
