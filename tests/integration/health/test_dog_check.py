"""``dog vdi check`` and ``dog cluster check`` on copies that were damaged behind their back."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest
from on_disk import replicas
from scenes import LIGHT, Background, KiB, MiB, pattern, read, read_all, rows, vid_of_name, volume, wait_serving, write

from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]

NODES = 7


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """Seven nodes, 3 copies, objects of 1 MiB. The scrub is off, or it would repair the damage after a minute."""
    cluster = start_cluster(NODES, store="plain", redundancy="3", options=("--scrub", "interval=0"), **LIGHT)
    cluster.format("-z", "20")
    return cluster


def rest(cluster: SheepCluster, damage: Callable[[], None]) -> None:
    """The cluster is shut down, damaged and started again."""
    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        assert sheep.process is not None
        sheep.process.wait(30)
    damage()
    for sheep in cluster.sheep:
        cluster.restart(sheep.index, wait=False)
    cluster.wait_members()
    for sheep in cluster.sheep:
        wait_serving(cluster, sheep.index)


OTHER = b"\x55" * MiB
THIRD = b"\xaa" * MiB
GOOD = pattern(1, MiB)


@dataclass(frozen=True)
class Case:
    """What the copies have after the damage (None: it is missing), and what is said then.

    ``lost``: how many copies check -e misses; ``lines``: what check says of the object, on either stream; ``after``:
    what all copies have afterwards, None when nothing changed.
    """

    copies: tuple[bytes | None, ...]
    lost: int
    out: tuple[str, ...] = ()
    err: tuple[str, ...] = ()
    after: bytes | None = GOOD


REPLICA, MISSING = "fixed replica {oid}", "fixed missing {oid}"
NO_MAJORITY, NOBODY = "no majority of {oid}", "no node has {oid}"
CASES = {
    "chk1": Case((GOOD, GOOD, GOOD), 0),
    "chk2": Case((None, GOOD, GOOD), 1, (MISSING,)),
    "chk3": Case((GOOD, OTHER, GOOD), 0, (REPLICA,)),
    "chk4": Case((None, GOOD, None), 2, (MISSING, MISSING)),
    "chk5": Case((None, OTHER, GOOD), 1, (), (NO_MAJORITY,), None),
    "chk6": Case((THIRD, OTHER, GOOD), 0, (), (NO_MAJORITY,), None),
    "chk7a": Case((GOOD, GOOD, OTHER, OTHER, OTHER, OTHER, THIRD), 0, (REPLICA,) * 3, (), OTHER),
    "chk7b": Case((OTHER, THIRD, OTHER, GOOD, OTHER, GOOD, OTHER), 0, (REPLICA,) * 3, (), OTHER),
    "chk7c": Case((GOOD, OTHER, OTHER, THIRD, OTHER, OTHER, GOOD), 0, (REPLICA,) * 3, (), OTHER),
    "chk8": Case((None, None, None), 3, (), (NOBODY,), None),
    "chk9": Case((bytes(MiB), GOOD, GOOD), 0, (REPLICA,)),
}


@pytest.fixture(scope="module")
def damaged(cluster: SheepCluster) -> SheepCluster:
    """One vdi of one object for each case."""
    for name, case in CASES.items():
        cluster.dog("vdi", "create", "-c", str(len(case.copies)), name, "1M")
        write(cluster, name, 0, GOOD)
    oids = {name: data_oid(vid_of_name(cluster, name), 0) for name in CASES}

    def damage() -> None:
        for name, case in CASES.items():
            for shard, content in zip(replicas(cluster, oids[name]), case.copies, strict=True):
                if content is None:
                    shard.remove()
                elif content is not GOOD:
                    shard.edit(content)

    rest(cluster, damage)
    return cluster


# The cases with missing replicas come first, because the census has those rebuilt after 20 s at the earliest.
@pytest.mark.parametrize("name", sorted(CASES, key=lambda name: not CASES[name].lost))
def test_damage(damaged: SheepCluster, name: str) -> None:
    """``-e`` names every missing replica and repairs nothing.

    A check repairs what a majority of the existing replicas decides, reports that, and changes nothing else. A second
    check finds nothing that it can repair.
    """
    cluster, case = damaged, CASES[name]
    oid = data_oid(vid_of_name(cluster, name), 0)
    shown = {"oid": f"{oid:016x}"}

    exist = cluster.dog("vdi", "check", "-e", name, check=False, node=2)
    *missing, verdict = exist.stdout.decode().splitlines()
    assert len(missing) == case.lost
    assert all(line.endswith(f"] oid {oid:016x} is missing.") for line in missing)
    assert exist.stderr == b""
    if case.lost:
        assert (exist.returncode, verdict) == (1, f"{name} lost {case.lost} object(s).")
        found = {shard.node for shard in replicas(cluster, oid)} if case.lost < len(case.copies) else set()
        assert not {line.split("]")[0][1:] for line in missing} & {cluster.address(index) for index in found}
    else:
        assert (exist.returncode, verdict) == (0, f"{name} is fine, no object is missing.")

    before = sorted(shard.read_bytes() for shard in replicas(cluster, oid)) if case.lost < len(case.copies) else []
    done = cluster.dog("vdi", "check", name, node=3, check=False)
    assert done.returncode == int(cluster.thin and bool(case.err)), "a classic cluster ends as the original does"
    assert done.stdout.decode().splitlines() == [line.format(**shown) for line in case.out] + [
        f"finish check&repair {name}"
    ]
    assert done.stderr.decode().splitlines() == [line.format(**shown) for line in case.err]

    if case.after is None:
        after = sorted(shard.read_bytes() for shard in replicas(cluster, oid)) if before else []
        assert after == before
    else:
        assert [shard.read_bytes() for shard in replicas(cluster, oid)] == [case.after] * len(case.copies)
        for node in range(NODES):
            assert read_all(cluster, name, node=node) == case.after
    again = cluster.dog("vdi", "check", name, check=False)
    assert again.stdout.decode() == f"finish check&repair {name}\n"
    assert (again.stderr, again.returncode) == (done.stderr, done.returncode)


def test_reading_what_nobody_has(damaged: SheepCluster) -> None:
    """The read fails with the object's name; it does not hang and does not give zeros."""
    oid = data_oid(vid_of_name(damaged, "chk8"), 0)
    for node in (0, 4):
        refused = damaged.dog("vdi", "read", "chk8", check=False, node=node)
        assert (refused.returncode, refused.stdout) == (1, b"")
        assert refused.stderr.decode() == f"Failed to read object {oid:016x} No object found\nFailed to read VDI\n"


def test_inode_and_snapshot(cluster: SheepCluster) -> None:
    """An inode's copies are compared, too; and a snapshot's object whose digest was kept from an earlier check
    is read again when it has changed since, if only by a bit."""
    cluster.dog("vdi", "create", "kept", "2M")
    write(cluster, "kept", 0, pattern(7, 2 * MiB))
    cluster.dog("vdi", "snapshot", "-s", "old", "kept")
    vid = vid_of_name(cluster, "kept", tag="old")
    assert cluster.dog("vdi", "check", "-s", "old", "kept").stdout == b"finish check&repair kept\n"
    first, second = data_oid(vid, 0), data_oid(vid, 1)

    def damage() -> None:
        replicas(cluster, first)[1].edit(b"\0" * 4096, 8192)
        shard = replicas(cluster, second)[2]
        shard.edit(bytes([shard.read_bytes()[500_000] ^ 1]), 500_000)
        replicas(cluster, inode_oid(vid))[0].forge(b"broken", 600)

    rest(cluster, damage)
    done = cluster.dog("vdi", "check", "-s", "old", "kept")

    lines = done.stdout.decode().splitlines()
    assert sorted(lines[:-1]) == sorted(f"fixed replica {oid:016x}" for oid in (first, second, inode_oid(vid)))
    assert lines[-1] == "finish check&repair kept"
    for oid in (first, second):
        want = pattern(7, 2 * MiB)[(oid & 1) * MiB :][:MiB]
        assert [shard.read_bytes() for shard in replicas(cluster, oid)] == [want] * 3
    assert read_all(cluster, "kept", tag="old") == pattern(7, 2 * MiB)
    assert cluster.dog("vdi", "check", "-s", "old", "kept").stdout == b"finish check&repair kept\n"


def test_missing_and_unknown(cluster: SheepCluster) -> None:
    """A vdi or tag that does not exist."""
    cluster.dog("vdi", "create", "bare", "1M")
    for words, answer in (
        (("nosuch",), "nosuch (snapshot id: 0 snapshot tag: ): No VDI found\n"),
        (("-e", "nosuch"), "nosuch (snapshot id: 0 snapshot tag: ): No VDI found\n"),
        (("-s", "t", "bare"), "bare (snapshot id: 0 snapshot tag: t): Failed to find requested tag\n"),
        (("-s", "7", "bare"), "bare (snapshot id: 7 snapshot tag: ): Failed to find requested tag\n"),
    ):
        refused = cluster.dog("vdi", "check", *words, check=False)
        assert refused.returncode == 1
        assert refused.stderr.decode() == f"Failed to open VDI {answer}FATAL: no inode objects\n"
        assert refused.stdout == b""


def test_strips(cluster: SheepCluster) -> None:
    """A deleted shard is rebuilt, two as well; more than the parity are a failure; a changed byte is reported."""
    cluster.dog("vdi", "create", "-c", "4:2", "strips", "4M")
    content = pattern(8, 4 * MiB)
    write(cluster, "strips", 0, content)
    oids = [data_oid(vid_of_name(cluster, "strips"), index) for index in range(4)]
    before = {(oid, strip): replicas(cluster, oid, strip)[0].read_bytes() for oid in oids for strip in range(6)}

    def damage() -> None:
        gone = [(0, 1), (1, 0), (1, 5), (2, 0), (2, 2), (2, 4)]
        for index, strip in gone:
            replicas(cluster, oids[index], strip)[0].remove()
        replicas(cluster, oids[3], 3)[0].edit(b"\x01\x02\x03", 77)

    rest(cluster, damage)
    exist = cluster.dog("vdi", "check", "-e", "strips", check=False)
    done = cluster.dog("vdi", "check", "strips", check=False)

    assert (exist.returncode, exist.stdout.decode().splitlines()[-1]) == (1, "strips lost 6 object(s).")
    lines = done.stdout.decode().splitlines()
    assert sorted(lines[:-1]) == [
        f"fixed missing {oids[0]:016x}, copy index 1",
        f"fixed missing {oids[1]:016x}, copy index 0",
        f"fixed missing {oids[1]:016x}, copy index 5",
    ]
    assert lines[-1] == "finish check&repair strips"
    assert sorted(done.stderr.decode().splitlines()) == [
        f"failed to rebuild object {oids[2]:016x}. 3 copies get lost, more than 2",
        f"object {oids[3]:016x} is inconsistent",
    ]
    assert done.returncode == int(cluster.thin)
    for index, strip in ((0, 1), (1, 0), (1, 5)):
        assert replicas(cluster, oids[index], strip)[0].read_bytes() == before[oids[index], strip]
    assert read(cluster, "strips", 0, 2 * MiB) == content[: 2 * MiB]


@pytest.mark.parametrize("rounds", [1, 3])
def test_strips_while_clients_write(cluster: SheepCluster, rounds: int) -> None:
    """Shards that go missing or bad while clients write are rebuilt without mixing old and new data.

    Every acknowledged write reads back, at once and afterwards.
    """
    name = f"busy strips {rounds}"
    cluster.dog("vdi", "create", "-c", "2:1", name, "1M")
    write(cluster, name, 0, bytes(MiB))
    oid = data_oid(vid_of_name(cluster, name), 0)
    with volume(cluster, name, node=1) as opened:

        def step(number: int) -> None:
            data = (number + 1).to_bytes(8, "little") * (64 * KiB // 8)
            opened.write(number % 16 * 64 * KiB, data)
            assert opened.read(number % 16 * 64 * KiB, 64 * KiB) == data, f"write {number} is gone"

        with Background(step) as writer:
            writer.wait(16)
            for number in range(3 * rounds):
                (shard,) = replicas(cluster, oid, number % 3)
                if shard.packed:
                    shard.overwrite(b"rot", number * 40 * KiB)
                else:
                    shard.remove()
                done = cluster.dog("vdi", "check", name, node=5)
                assert done.stderr == b""
                writer.wait(2)
    content = read_all(cluster, name, node=3)
    for number in range(16):
        last = max(step for step in range(writer.steps) if step % 16 == number) if writer.steps > number else -1
        assert content[number * 64 * KiB :][: 64 * KiB] == (last + 1).to_bytes(8, "little") * (64 * KiB // 8)
    assert cluster.dog("vdi", "check", name).stdout == f"finish check&repair {name}\n".encode()


def test_dry_run(cluster: SheepCluster) -> None:
    """--dry-run says which copy on which node is missing or differs, ends with 1 and changes nothing; so does ``cluster
    check``. A repair then leaves nothing to say. The index of a hyper volume is looked at, too."""
    cluster.dog("vdi", "create", "dry", "2M")
    write(cluster, "dry", 0, pattern(3, 2 * MiB))
    cluster.dog("vdi", "create", "-y", "tree", "1P")
    write(cluster, "tree", 0, b"x")
    first, second = (data_oid(vid_of_name(cluster, "dry"), index) for index in (0, 1))
    tree = inode_oid(vid_of_name(cluster, "tree"))
    missing, differing, broken = replicas(cluster, first)[1], replicas(cluster, second)[2], replicas(cluster, tree)[0]

    def damage() -> None:
        missing.remove()
        differing.edit(b"rot", 4096)
        broken.forge(b"rot", 600)

    rest(cluster, damage)
    expected = {
        "dry": [f"differing {second:016x} on {cluster.address(differing.node)}",
                f"missing {first:016x} on {cluster.address(missing.node)}"],
        "tree": [f"differing {tree:016x} on {cluster.address(broken.node)}"],
    }  # fmt: skip
    for _ in range(2):
        for name, lines in expected.items():
            done = cluster.dog("vdi", "check", "--dry-run", name, check=False, node=4)
            *found, end = done.stdout.decode().splitlines()
            assert (sorted(found), end, done.stderr, done.returncode) == (lines, f"finish check {name}", b"", 1)
    every = cluster.dog("cluster", "check", "--dry-run", check=False)
    assert every.returncode == 1 and set(expected["dry"] + expected["tree"]) <= set(every.stdout.decode().splitlines())
    assert missing.now() is None
    for name in expected:
        assert b"fixed" in cluster.dog("vdi", "check", name).stdout
        clean = cluster.dog("vdi", "check", "--dry-run", name)
        assert clean.stdout.decode() == f"finish check {name}\n"


def test_whole_cluster(cluster: SheepCluster) -> None:
    """``cluster check`` announces every vdi and snapshot in the order of their ids, and repairs all of them."""
    cluster.format("-f", "-z", "20")
    for name in ("first", "second"):
        cluster.dog("vdi", "create", name, "1M")
        write(cluster, name, 0, pattern(len(name), MiB))
    cluster.dog("vdi", "snapshot", "-s", "a tag", "first")
    write(cluster, "first", 0, b"changed")
    old, new, other = (
        vid_of_name(cluster, "first", tag="a tag"), vid_of_name(cluster, "first"), vid_of_name(cluster, "second"),
    )  # fmt: skip
    blocks = {
        old: f'fix snapshot first (id: 1, tag: "a tag")\nfixed missing {data_oid(old, 0):016x}\n'
        "finish check&repair first\n",
        new: f"fix vdi first\nfixed replica {data_oid(new, 0):016x}\nfinish check&repair first\n",
        other: f"fix vdi second\nfixed replica {data_oid(other, 0):016x}\nfinish check&repair second\n",
    }

    def damage() -> None:
        replicas(cluster, data_oid(old, 0))[0].remove()
        replicas(cluster, data_oid(new, 0))[1].edit(b"x")
        replicas(cluster, data_oid(other, 0))[2].cut_short(MiB // 2)

    rest(cluster, damage)
    done = cluster.dog("cluster", "check")
    again = cluster.dog("cluster", "check")

    assert done.stdout.decode() == "".join(block for _, block in sorted(blocks.items()))
    assert again.stdout.decode() == "".join(
        "".join(line + "\n" for line in block.splitlines() if not line.startswith("fixed"))
        for _, block in sorted(blocks.items())
    )
    assert (done.stderr, again.stderr) == (b"", b"")
    assert [row[1] for row in rows(cluster)] == [name for _, name in sorted(((old, "first"), (new, "first"),
                                                                               (other, "second")))]  # fmt: skip


@pytest.mark.parametrize("rounds", [1, 3])
def test_while_clients_write(cluster: SheepCluster, rounds: int) -> None:
    """Replicas that differ because a write is in flight are not repaired with old data.

    Every acknowledged write reads back, at once and afterwards, and all replicas are equal in the end.
    """
    name = f"busy {rounds}"
    cluster.dog("vdi", "create", name, "2M")
    write(cluster, name, 0, bytes(2 * MiB))
    done = 0
    with volume(cluster, name, node=1) as opened:

        def step(number: int) -> None:
            nonlocal done
            data = (number + 1).to_bytes(8, "little") * (64 * KiB // 8)
            opened.write(MiB - 32 * KiB, data)
            assert opened.read(MiB - 32 * KiB, 64 * KiB) == data, f"write {number} is gone"
            done = number + 1

        with Background(step) as writer:
            for options in [[], [], [], [], ["--dry-run"]] * rounds:
                cluster.dog("vdi", "check", *options, name, node=5)
                writer.wait(3)
    content = read_all(cluster, name, node=3)
    assert content[MiB - 32 * KiB : MiB + 32 * KiB] == done.to_bytes(8, "little") * (64 * KiB // 8)
    vid = vid_of_name(cluster, name)
    for index in range(2):
        copies = [shard.read_bytes() for shard in replicas(cluster, data_oid(vid, index))]
        assert copies == [content[index * MiB : (index + 1) * MiB]] * 3
    assert cluster.dog("vdi", "check", name).stdout == f"finish check&repair {name}\n".encode()
