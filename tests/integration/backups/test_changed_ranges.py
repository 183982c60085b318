"""In a thin cluster, backups and mirrors read and send the changed blocks instead of whole objects."""

import json
from contextlib import closing, suppress

import pytest
from scenes import MiB, out, pattern, read_all, volume, write
from thrift import dog_with_cheap_keys

from sheepdog.client.changed_ranges import changed_ranges
from sheepdog.client.states import VolumeStates
from sheepdog.errors import RequestError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.wire.opcodes import Op
from sheepdog_backup import Restoration, Saving, compare, find, open_place, open_vault, snapshot_of
from sheepdog_mirror.mirrors import Mirror, copies

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PAGE = 4096
OBJECT = 4 * MiB
EVERYTHING = [(0, OBJECT)]
SCATTERED = [index * OBJECT + at * PAGE for index in range(2) for at in (2, 500, 1022)]
SCHEMES = pytest.mark.parametrize("redundancy", ["2", "2:1"])


class Counting(VolumeStates):
    """Records the lengths of its reads."""

    def __init__(self, address):
        super().__init__(address)
        self.reads = []

    def read(self, owner, index, offset, length):
        self.reads.append(length)
        return super().read(owner, index, offset, length)


def thin(start, count, redundancy):
    cluster = start(count, redundancy=redundancy)
    cluster.format("--thin")
    return cluster


@pytest.fixture(scope="module")
def cluster(start_cluster):
    return thin(start_cluster, 3, "2")


@pytest.fixture(scope="module")
def second(start_cluster):
    return thin(start_cluster, 1, "1")


@pytest.fixture
def states(cluster):
    with closing(Counting(cluster.address())) as states:
        yield states


def filled(cluster, states, name, redundancy):
    """A volume with two full objects, and a hole behind them."""
    states.create(name, 3 * OBJECT, OBJECT, redundancy)
    write(cluster, name, 0, pattern(1, 2 * OBJECT))


def scatter(cluster, name, seed, offsets=SCATTERED, node=0):
    with volume(cluster, name, node=node) as opened:
        for offset in offsets:
            opened.write(offset, pattern(seed + offset, PAGE))


def freeze(states, name, tag):
    return states.freeze([name], tag)[0][0].vid


def history(cluster, states, name):
    """Changes the volume in every other way, and yields after each step."""
    freeze(states, name, "early")
    scatter(cluster, name, 3, [PAGE + 512, 2 * OBJECT + 9 * PAGE])
    with volume(cluster, name) as opened, cluster.connect() as connection:
        opened.discard(OBJECT, OBJECT)
        oid = data_oid(states.vid_of(name), 0)
        assert not connection.request(Op.DISCARD_OBJ, oid=oid, offset=MiB, data_length=16 * PAGE).result
    assert read_all(cluster, name)[MiB : MiB + 16 * PAGE] == bytes(16 * PAGE)
    yield
    states.grow(states.state(states.vid_of(name)), 4 * OBJECT)
    scatter(cluster, name, 4, [0, OBJECT + PAGE, 4 * OBJECT - PAGE])
    yield
    states.roll_back(name, "early")
    scatter(cluster, name, 5, [7 * PAGE])
    yield


@SCHEMES
def test_every_node_tells_the_ranges(cluster, states, redundancy):
    """The answer is exact for objects of snapshots that need no resync, and the whole object for all others."""
    name = f"ranges{redundancy.replace(':', '')}"
    filled(cluster, states, name, redundancy)
    old = freeze(states, name, "old")
    scatter(cluster, name, 2, [*SCATTERED[:3], 2 * OBJECT + 8 * PAGE])
    many = range(OBJECT, 2 * OBJECT, 14 * PAGE)
    for node in range(3):  # so many writes give the gateway a lease, which it keeps
        scatter(cluster, name, 2, many[node::3], node=node)
    assert states.changes(states.vid_of(name), old, 0, OBJECT) == EVERYTHING  # it can still be written
    new = freeze(states, name, "new")

    for node in range(3):
        with cluster.connect(node) as connection:
            found = changed_ranges(connection.request, data_oid(new, 0), data_oid(old, 0), OBJECT)
            assert found == [(offset, PAGE) for offset in SCATTERED[:3]]
            assert changed_ranges(connection.request, inode_oid(new), 0, OBJECT) == EVERYTHING
    assert states.changes(new, 0, 2, OBJECT) == [(8 * PAGE, PAGE)]
    assert states.changes(new, old, 2, OBJECT) == EVERYTHING  # the older one does not exist
    joined = states.changes(new, old, 1, OBJECT)
    assert (len(joined), sum(length for _, length in joined) < MiB + MiB // 4) == (64, True)
    assert all(any(0 <= offset - OBJECT - at <= length - PAGE for at, length in joined) for offset in many)


@SCHEMES
def test_backups(cluster, states, tmp_path, redundancy):
    """An increment reads and stores what was written, and every backup restores to the right bytes."""
    name = f"saved{redundancy.replace(':', '')}"
    vault = open_vault(open_place(str(tmp_path / "backups"), create=True), None, create=True)

    def save():
        saved = Saving(vault, states).run([name], states.listed()[0], {})
        Restoration(vault, states).run(find(vault, name), f"{name}-{saved.run}")
        assert read_all(cluster, f"{name}-{saved.run}") == read_all(cluster, name)
        return saved

    filled(cluster, states, name, redundancy)
    save()
    for seed in (10, 20):  # the second time, the snapshot that owned the unchanged blocks is deleted
        scatter(cluster, name, seed)
        saved = save()
        assert saved.read_bytes == len(SCATTERED) * PAGE
        assert saved.sent_bytes < len(SCATTERED) * PAGE + PAGE
    for _ in history(cluster, states, name):
        save()
    backup = find(vault, name)
    assert compare(vault, states, backup, snapshot_of(vault, backup, states.listed()[0])) == []


@SCHEMES
def test_mirrors(cluster, second, states, redundancy):
    """A run reads and sends what was written, and the mirror has the right bytes after each run."""
    name = f"mirrored{redundancy.replace(':', '')}"

    def mirror():
        states.reads.clear()
        with closing(VolumeStates(second.address())) as target:
            sent = Mirror(states, target).run([name], redundancy="1")
            tag = next(copy.tag for copy in copies(target) if copy.name == name)
        assert read_all(second, name, tag=tag) == read_all(cluster, name)
        return sent.sent_bytes

    filled(cluster, states, name, redundancy)
    mirror()
    scatter(cluster, name, 2)
    assert mirror() == len(SCATTERED) * PAGE
    assert sum(states.reads) == 2 * len(SCATTERED) * PAGE  # of both snapshots
    for _ in history(cluster, states, name):
        mirror()


def test_the_snapshot_of_a_mirror_is_deleted_during_a_run(cluster, second, states, monkeypatch):
    """Its cleared map must not make the old objects of the mirror count as new ones that have arrived."""
    filled(cluster, states, "groundless", "2")
    with closing(VolumeStates(second.address())) as target:

        def mirror():
            Mirror(states, target).run(["groundless"], redundancy="1")
            return next(copy.tag for copy in copies(target) if copy.name == "groundless")

        def delete_and_freeze(*arguments, freeze=states.freeze):
            target.remove("groundless", tag)
            wait_until(lambda: not any(target.owners(ground.vid, ground.span)), "its map to be cleared")
            return freeze(*arguments)

        tag = mirror()
        (ground,) = (state for state in target.listed()[0] if state.tag == tag)
        scatter(cluster, "groundless", 2)
        with monkeypatch.context() as patch:
            patch.setattr(states, "freeze", delete_and_freeze)
            with suppress(RequestError):
                mirror()

        equal = read_all(second, "groundless", tag=mirror()) == read_all(cluster, "groundless")

    assert equal  # pytest would take minutes to show the difference


@pytest.mark.parametrize("redundancy", ["2", "2:1"])
def test_a_lost_node(fresh_cluster, redundancy):
    """The answer covers the changes during and after recovery."""
    cluster = thin(fresh_cluster, 4, redundancy)
    with closing(VolumeStates(cluster.address())) as states:
        filled(cluster, states, "v", redundancy)
        old = freeze(states, "v", "old")
        scatter(cluster, "v", 2)
        new = freeze(states, "v", "new")

        def covered():
            return all(
                any(0 <= offset % OBJECT - at <= length - PAGE for at, length in found)
                for offset in SCATTERED
                for found in [states.changes(new, old, offset // OBJECT, OBJECT)]
            )

        for node in (1, 2, 3):
            cluster.kill(node)
            assert covered()
            cluster.wait_recovered()
            assert covered()
            cluster.restart(node)
            assert covered()
            cluster.wait_recovered()
            assert covered()


def test_encrypted_volume_and_repository(cluster, second, tmp_path):
    """The commands move only the changed ciphertext, and also restore snapshots from patches."""
    (tmp_path / "key").write_text("secret")
    secret, place = ("--passphrase-file", str(tmp_path / "key")), str(tmp_path / "backups")

    def run():
        done = dog_with_cheap_keys(cluster, "backup", "run", place, "vm", "--snapshots", "--json", *secret)
        assert done.stderr == b""
        saved = json.loads(done.stdout)
        sent = json.loads(out(cluster, "vdi", "mirror", "run", "vm", "--to", second.address(), "-c", "1", "--json"))
        return saved["read"], saved["sent"], sent["sent"]

    dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", "vm", "8M", *secret)
    cluster.dog("vdi", "write", "vm", *secret, input=pattern(1, 8 * MiB))
    run()
    out(cluster, "vdi", "snapshot", "-s", "before", "vm")
    cluster.dog("vdi", "write", "vm", "5M", "4096", *secret, input=pattern(2, PAGE))
    assert max(run()) < 4 * PAGE

    out(cluster, "backup", "check", place, "--read-all", "--against-cluster", *secret)
    out(cluster, "backup", "restore", place, "vm", "--as", "vm2", "--snapshots", *secret)
    out(second, "vdi", "mirror", "promote", "vm")
    for site, *words in ((cluster, "vm2"), (second, "vm")):
        content = site.dog("vdi", "read", *words, *secret).stdout
        assert content == pattern(1, 5 * MiB) + pattern(2, PAGE) + pattern(1, 8 * MiB)[5 * MiB + PAGE :]
    assert cluster.dog("vdi", "read", "vm2", "-s", "before", *secret).stdout == pattern(1, 8 * MiB)
