"""Single situations that the model test reaches only by chance, and the options that it does not use."""

import io
import json
import re
import signal
import sys
import time
from contextlib import ExitStack

import pytest

from sheepdog.client import key_lock, orders, volume
from sheepdog.client.claims import Claim
from sheepdog.errors import RequestError
from sheepdog.model.backup import BackupRecord, write_backup
from sheepdog.model.settings import INCOMPLETE, KEY_LOCK, Change
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog import classic
from sheepdog_mirror.notes import Note

from .machine import CREATE, MiB, stored_objects

pytestmark = [pytest.mark.processes, pytest.mark.slow]


class Operator:
    """Of one site."""

    def __init__(self, site, launcher):
        self.site, self.launcher, self.address = site, launcher, site.address

    def start(self, *words, **how):
        command = self.launcher.start(self.address, words, **how)
        assert command.wait()
        return command

    def __call__(self, *words, code=0, **how):
        result = self.start(*words, **how).finish()
        assert result.code == code, result
        return result

    def make(self, name, *values):
        """A volume with one object for each byte value."""
        self("vdi", "create", "-z", "20", name, f"{len(values)}M")
        self.write(name, 0, *values)

    def write(self, name, first, *values):
        with self.site.opened(name) as (disk, _, _):
            for index, value in enumerate(values, first):
                if value:
                    disk.write(index * MiB, bytes([value]) * MiB)
                else:
                    disk.write_zeroes(index * MiB, MiB, may_free=True)

    def values(self, name, tag=""):
        data = self.site.read(name, tag).data
        assert all(len(set(data[at : at + MiB : 512])) == 1 for at in range(0, len(data), MiB))
        return list(data[::MiB])

    def tags(self, name):
        listed = sorted(self.site.states.listed()[0], key=lambda state: state.snap_id)
        return [state.tag for state in listed if state.name == name and state.snapshot]


@pytest.fixture
def operators(sites, launcher):
    """Of both sites. Afterwards everything is deleted, and no object is left."""
    found = [Operator(site, launcher) for site in sites]
    yield found
    for site in sites:
        for state in site.states.listed()[0]:
            orders.delete(site.states.call, state.name.encode(), snap_id=state.snap_id * state.snapshot, force=True)
        assert site.states.incomplete() == {}
        wait_until(lambda site=site: not stored_objects(site), "all objects to be freed")


@pytest.fixture
def dog(operators):
    return operators[0]


@pytest.fixture
def place(tmp_path):
    return tmp_path / "repository"


def test_attributes_and_snapshots(dog, place):
    """They come back, also when the restore is killed at a snapshot; attributes of a deleted volume do not."""
    dog.make("a", 1, 2)
    dog("vdi", "snapshot", "-s", "small", "a")
    dog("vdi", "resize", "a", "4M")
    dog.write("a", 0, 0, 3, 4, 5)
    dog("vdi", "snapshot", "a")
    dog("vdi", "rollback", "-f", "-s", "small", "a")
    dog.write("a", 0, 6)
    dog("vdi", "setattr", "a", "owner", "web team")
    dog("backup", "run", place, "--snapshots")
    dog.make("b", 1)
    dog("vdi", "setattr", "b", "stale", "value")
    dog("vdi", "delete", "b")
    restore = "backup", "restore", place, "a", "--as", "b", "--snapshots"
    dog(*restore, fault="kill", step=3, only=CREATE, code=-signal.SIGKILL)
    dog(*restore)

    assert dog.tags("b") == ["small", "snapshot-2"]
    assert [dog.values("b", tag) for tag in ("small", "snapshot-2", "")] == [[1, 2], [0, 3, 4, 5], [6, 2]]
    assert dog("vdi", "getattr", "b", "owner").out == "web team"
    dog("vdi", "getattr", "b", "stale", code=5)
    dog("vdi", "delete", "b")
    assert "there are other snapshots with the name b" in dog(*restore, code=3).err


def test_a_second_restore_takes_over(dog, place):
    """The first one fails, and its late writes do not reach the volume that a guest has written to by then."""
    dog.make("a", 1, 2, 3)
    dog("backup", "run", place)
    first = dog.start("backup", "restore", place, "a", "--as", "b", fault="hold", step=1, only=CREATE)
    dog("backup", "restore", place, "a", "--as", "b")
    dog.write("b", 0, 7, 8, 9)

    assert first.finish().code == 1
    assert dog.values("b") == [7, 8, 9]


def test_partial_restore(operators, place):
    """One damaged record, or a name of two clusters, costs that volume, and the exit code says so."""
    here, there = operators
    for name in ("a", "b"):
        here.make(name, 1)
    here("backup", "run", place)
    next(place.glob("backups/*/*")).write_bytes(b"")
    assert "is damaged" in there("backup", "restore", place, "--all", code=1).err
    (name,) = (state.name for state in there.site.states.listed()[0])

    there.write(name, 0, 2)
    there("backup", "run", place, "--last", "1")
    assert there.site.identity in here("backup", "list", place, name).out
    assert "--cluster ID" in here("backup", "forget", place, name, "--all", code=1).err
    there("backup", "restore", place, name, "--as", "theirs", "--cluster", here.site.identity.upper())
    assert there.values("theirs") == [1]


def test_ages(dog, operators, place):
    """Health shows them under the volume's present name, and not for a later volume with that name."""
    dog.make("a", 1)
    dog("backup", "run", place, clock_s=-3 * 3600)
    dog("vdi", "mirror", "run", "a", "--to", operators[1].address)
    dog("vdi", "rename", "a", "b")

    def health(operator, *options):
        return operator.start("cluster", "health", *options).finish().out

    assert f"  b: last good backup 3 h ago, to {place}\n  b: last mirror state " in health(dog)
    assert [(one["name"], one["kind"]) for one in json.loads(health(operators[1], "--json"))["volumes"]] == [
        ("a", "mirror")
    ]
    dog("vdi", "delete", "b")
    assert dog.tags("b") == []
    dog.make("b", 2)
    assert "last good" not in health(dog)


def test_against_cluster(dog, place):
    """It compares what it can, names deleted volumes, and fails where a snapshot is missing."""
    for name in "abc":
        dog.make(name, 1, 0)
    dog("backup", "run", place)
    dog.write("a", 1, 2)
    dog("vdi", "delete", "b")
    told = dog("backup", "check", place, "--against-cluster").out
    assert "2 backups equal their snapshots in the cluster; not in the cluster any more: b" in told

    dog("vdi", "delete", "-s", dog.tags("c")[0], "c")
    assert "c was not compared" in dog("backup", "check", place, "--against-cluster", code=1).err


def test_new_repository(dog, place):
    """A location that had one gets another only on request, which also ends the old one's snapshots."""
    dog.make("a", 1)
    dog("backup", "run", place)
    place.rename(place.with_name("away"))
    assert "--new-repository" in dog("backup", "run", place, code=1).err
    assert not place.exists()

    dog("backup", "run", place, "--new-repository")
    assert len(dog.tags("a")) == 1


@pytest.mark.parametrize("fault", ["terminate", "kill"])
def test_interrupted_full_clone(dog, fault):
    """Half of it cannot be opened, and the same command makes a whole one."""
    dog.make("a", 1, 2, 3)
    dog("vdi", "snapshot", "-s", "gold", "a")
    clone = "vdi", "clone", "-n", "-s", "gold", "a", "b"
    dog(*clone, fault=fault, step=1, only=CREATE, code=-signal.SIGTERM if fault == "terminate" else -signal.SIGKILL)
    assert dog.site.look("b") == {"b": None if fault == "terminate" else "incomplete"}

    dog(*clone)
    assert dog.values("b") == [1, 2, 3]
    assert "exists already" in dog(*clone, code=1).err


def test_stream_restore(dog):
    """The volume keeps its labels and its discards. After a kill it is closed, and the rollback that is named helps."""
    dog.make("a", 1, 2)
    dog("vdi", "snapshot", "-s", "one", "a")
    dog.write("a", 0, 3, 4)
    dog("vdi", "snapshot", "-s", "two", "a")
    dog("vdi", "label", "a", "team=web")
    stream = dog.site.cluster.dog("vdi", "backup", "-F", "one", "-s", "two", "a").stdout
    dog("vdi", "restore", "-s", "one", "a", stdin=stream)
    assert dog("vdi", "label", "a").out == "team=web\n"
    dog.write("a", 1, 0)
    dog("vdi", "restore", "-s", "one", "a", stdin=stream)
    assert dog.values("a") == [3, 0]

    dog("vdi", "restore", "-s", "one", "a", stdin=stream, fault="kill", step=1, only=CREATE, code=-signal.SIGKILL)
    advice = dog("vdi", "read", "a", code=1).err.partition("back: dog ")[2].split()
    dog(*advice, "-f")
    assert (dog.values("a"), dog("vdi", "label", "a").out) == ([3, 0], "team=web\n")


def test_rollback_keeps_passphrases(dog, tmp_path):
    """The data are those of the snapshot, which keeps its own passphrase."""
    for word in ("first", "second"):
        (tmp_path / word).write_text(word)
    dog("vdi", "create", "-z", "20", "--encrypted", "--passphrase-file", tmp_path / "first", "a", "1M")
    dog.write("a", 0, 1)
    dog("vdi", "snapshot", "-s", "monday", "a")
    dog(
        "vdi",
        "key",
        "change",
        "a",
        "--passphrase-file",
        tmp_path / "first",
        "--new-passphrase-file",
        tmp_path / "second",
    )
    dog.write("a", 0, 2)
    dog("vdi", "rollback", "-f", "-s", "monday", "a")

    assert [dog.site.read("a", tag).passphrases for tag in ("", "monday")] == [{"second"}, {"first"}]
    assert dog.values("a") == [1]


def test_mirror_follows_names_and_sizes(operators):
    """After two volumes have changed places, one was rolled back to a smaller size, and the clock went back."""
    here, there = operators
    run = "vdi", "mirror", "run", "a", "b", "--to", there.address
    here.make("a", 1, 2)
    here.make("b", 3, 4)
    here("vdi", "snapshot", "-s", "small", "a")
    here("vdi", "resize", "a", "3M")
    here.write("a", 2, 5)
    here(*run, clock_s=366 * 86400)
    for names in (("a", "x"), ("b", "a"), ("x", "b")):
        here("vdi", "rename", *names)
    here.write("a", 0, 6)
    here(*run)
    here("vdi", "rollback", "-f", "-s", "small", "b")
    here(*run)
    there("vdi", "mirror", "promote", "a", "b")

    assert [there.values(name) for name in "ab"] == [[6, 4], [1, 2]]


def test_promotion_during_a_run(operators):
    """It wins for a volume that is being sent and for an idle one. The third volume arrives."""
    here, there = operators
    run = "vdi", "mirror", "run", "sent", "idle", "third", "--to", there.address
    for name in run[3:6]:
        here.make(name, 1, 2)
    here(*run)
    for name in ("sent", "third"):
        here.write(name, 0, 3, 4)
    held = here.start(*run, fault="hold", step=1, only=CREATE)
    there("vdi", "mirror", "promote", "sent", "idle")
    for name in ("sent", "idle"):
        there.write(name, 1, 9)
    result = held.finish()

    assert (result.code, "These mirrors are up to date: third" in result.err) == (1, True)
    assert [there.values(name) for name in ("sent", "idle")] == [[1, 9], [1, 9]]
    there("vdi", "mirror", "run", "sent", "--to", here.address, "--replace")
    here("vdi", "mirror", "promote", "sent")
    assert here.values("sent") == [1, 9]


def test_copy_of_release_1_1(operators):
    """Its state may be a mixture, so the first run sends everything."""
    here, there = operators
    tag = f"mirror.{there.site.identity}.20990101T000000-000000"
    for operator, values in ((here, (1, 0)), (there, (8, 9))):
        operator.make("a", *values)
        orders.order(operator.site.states.call, "snapshot", names=[b"a"], tag=tag.encode())
    details = {"source": here.site.identity, "until": 0.0, "arriving": tag, "vid": 0}
    note = f"{Note('').pack().splitlines()[0]}\n{json.dumps(details)}"
    orders.change_settings(there.site.states.call, [Change(INCOMPLETE, b"a", note)])
    here("vdi", "mirror", "run", "a", "--to", there.address)
    there("vdi", "mirror", "promote", "a")

    assert there.values("a") == [1, 0]
    assert tag not in here.tags("a") + there.tags("a")


def test_claims_survive_a_lost_answer(dog):
    """Each order that changes the note reaches the sheep twice, as when the first sheep dies before it answers."""

    def twice(opcode, **fields):
        if b"incomplete" in fields.get("body", b""):
            dog.site.states.call(opcode, **fields)
        return dog.site.states.call(opcode, **fields)

    claim = Claim(twice, b"a", 0, "")
    claim.create("is being made\n1", MiB, MiB, "1")
    first = claim.vid
    claim.step("is being made\n2", then="renew")
    claim.release()

    assert volume.find_vdi(twice, b"a").vid == claim.vid != first
    with pytest.raises(RequestError, match="taken over"):
        Claim(twice, b"a", first, "is being made\n1").release()


def test_scheduled_comparison(dog, clock, place):
    """The cluster runs it against itself, and tells when it fails."""
    dog.make("a", 1)
    dog("backup", "run", place)
    dog("cluster", "schedule", "verify", f"backup check {place} --against-cluster", "--every", "hour")

    def told(field):
        return json.loads(dog("cluster", "schedule", "list", "--json").out)[0][field]

    clock.set(time.time() + 3600)
    wait_until(lambda: told("last"), "the first comparison")
    dog("vdi", "delete", "-s", dog.tags("a")[0], "a")
    clock.set(time.time() + 7200)
    wait_until(lambda: told("error"), "the second one")
    assert "a was not compared" in told("error")
    dog("cluster", "schedule", "remove", "verify")


def test_audit_log(dog, place):
    """It names the volume that a restore makes, and has no line for the search for attributes."""
    dog.make("a", 1)
    dog("backup", "run", place)
    dog("backup", "restore", place, "a", "--as", "audited")
    log = (dog.site.cluster.sheep[0].directory / "audit.log").read_text()

    assert re.search(r"if then=create size=\d+ names=audited", log)
    assert "find-attributes" not in log


def held(dog, *words, at, step=0, **how):
    """The command, paused before a request with this opcode."""
    return dog.start(*words, fault="hold", only=f"request {at:#x} ", step=step, **how)


def test_concurrent_key_changes(dog, tmp_path):
    """A passphrase that a command has added with success opens the volume."""
    for word in ("first", "second", "third"):
        (tmp_path / word).write_text(word)
    old = ("--passphrase-file", tmp_path / "first")
    dog("vdi", "create", "-z", "20", "--encrypted", *old, "a", "1M")
    add = ("vdi", "key", "add", "a", *old, "--new-passphrase-file")
    commands = {
        "second": held(dog, *add, tmp_path / "second", at=Op.WRITE_OBJ),
        "third": held(dog, *add, tmp_path / "third", at=VOLUME_ORDER, step=1),
    }
    added = {word for word, command in commands.items() if command.finish().code == 0}

    assert "second" in added
    assert dog.site.read("a").passphrases == {"first", *added}


def test_a_stale_key_lock_is_taken_over(dog, monkeypatch):
    """Its former owner notices that, and does not release the lock of its successor."""
    monkeypatch.setattr(key_lock, "STALE_S", 0.0)
    call = dog.site.states.call
    with ExitStack() as first:
        check_first = first.enter_context(key_lock.key_lock(call, "uuid"))
        with key_lock.key_lock(call, "uuid") as check_second:
            with pytest.raises(RequestError, match="taken over"):
                check_first()
            first.close()
            check_second()

    assert orders.settings(call, KEY_LOCK) == {}


@pytest.mark.parametrize("pause", [8, -16], ids=["before the records", "before the end"])
def test_stream_restore_leaves_a_newer_volume_alone(dog, pause, monkeypatch):
    """While the stream stalls, an operator takes the restore for dead, rolls the volume back and uses it."""
    dog.make("a", 1)
    dog("vdi", "snapshot", "-s", "one", "a")
    dog.write("a", 0, 2)
    dog("vdi", "snapshot", "-s", "two", "a")
    stream = b"".join(write_backup([BackupRecord(0, 0, bytes(512))]))

    class Stalling(io.BytesIO):
        def read(self, count=-1):
            if self.tell() == pause % len(stream):
                dog("vdi", "rollback", "-f", "-s", "two", "a")
                dog.write("a", 0, 3)
            return super().read(count)

    monkeypatch.setenv("SHEEPDOG_DOG_ADDR", dog.address)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(Stalling(stream)))

    assert (classic.run(["dog", "vdi", "restore", "-s", "one", "a"]), dog.values("a")) == (1, [3])


def test_a_load_leaves_a_newer_volume_alone(dog, tmp_path):
    """An operator has deleted the incomplete volume, and made another one with its name."""
    dog.make("a", 1)
    dog("vdi", "snapshot", "-s", "one", "a")
    dog("cluster", "snapshot", "save", "saved", tmp_path)
    load = held(dog, "cluster", "snapshot", "load", "saved", tmp_path, "a", at=Op.CREATE_AND_WRITE_OBJ, stdin=b"yes\n")
    dog("vdi", "delete", "a")
    dog.make("a", 2)

    assert (load.finish().code, dog.values("a")) == (2, [2])


def test_a_snapshot_is_deleted_after_its_lookup(dog):
    """Its cleared map must not pass for a snapshot of zeros."""
    dog.make("a", 0)
    dog("vdi", "snapshot", "-s", "one", "a")
    dog.write("a", 0, 1)
    dog("vdi", "snapshot", "-s", "two", "a")
    backup = held(dog, "vdi", "backup", "-F", "two", "-s", "one", "a", at=Op.READ_OBJ)
    dog("vdi", "delete", "-s", "two", "a")

    assert backup.finish()[:2] == (1, "")


def test_a_partly_cleared_snapshot_of_a_mirror(operators):
    """A deletion in steps has not ended. The next run sends the objects again, also if the volume has not changed."""
    dog, other = operators
    dog.make("a", 1, 2)
    mirror = ("vdi", "mirror", "run", "a", "--to", other.address)
    dog(*mirror)
    other("vdi", "delete", "-m", "1", "-s", other.tags("a")[-1], "a")
    dog(*mirror)

    assert other.values("a", other.tags("a")[-1]) == [1, 2]


def test_launcher_pauses_at_each_step(launcher, sites):
    """The request that asks what kind of daemon answers is made inside another one, and is no step."""
    for step in range(100):
        command = launcher.start(sites[0].address, ["vdi", "attachments"], fault="hold", step=step)
        assert command.wait()
        paused = command.ended is None
        assert command.finish().code == 0
        if not paused:
            break
    assert 0 < step < 99
