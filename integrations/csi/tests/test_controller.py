"""The Identity, Controller and GroupController services, over gRPC and against real sheep."""

import subprocess
import time
from contextlib import closing, contextmanager
from functools import partial

import pytest

from sheepdog.client.management import ById
from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.errors import VdiNotFound
from sheepdog.testing.processes.cluster import wait_until
from sheepdog_csi.node import Node
from sheepdog_csi.protocol import Mode, message_class

from .caller import (
    CALL_S,
    ELSEWHERE,
    HERE,
    PROGRAM,
    SECRET,
    Caller,
    MiB,
    from_snapshot,
    from_volume,
    mounted,
    raw,
    refused,
)

pytestmark = [pytest.mark.processes]

ABSENT = "0" * 22


@pytest.fixture
def disk(cluster, admin):
    """Opens a volume as the kernel of the node HERE does."""

    @contextmanager
    def opened(name):
        with NbdClient.connect(f"127.0.0.1:{cluster.sheep[1].nbd_port}") as client:
            client.go(name)
            yield client
        wait_until(lambda: admin.get_volume(name).vid not in admin.usage().hosts, "the volume to be closed")

    return opened


def test_identity(driver):
    """The driver names itself, and a controller serves no calls of a node."""
    assert driver.GetPluginInfo().name == "csi.sheepdog"
    wait_until(lambda: driver.Probe().ready.value, "the driver to be ready", timeout_s=CALL_S)
    assert [one.service.type for one in driver.GetPluginCapabilities().capabilities] == [1, 3, 0]
    assert len(driver.ControllerGetCapabilities().capabilities) == 14
    with refused("UNIMPLEMENTED"):
        driver.NodeGetInfo()


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("controller --sheep unix:s --endpoint tcp://127.0.0.1:1", "specify a Unix socket"),
        ("controller --sheep unix:s --endpoint missing/csi.sock", "its directory must exist"),
        ("controller --sheep unix:s --endpoint csi.sock --certificate missing.pem", "missing.pem"),
        ("node --sheep unix:s --nbd unix:n --endpoint csi.sock --node-id worker1", "is not an IP address"),
        ("node --sheep unix:s --nbd 10809 --endpoint csi.sock", "specify HOST:PORT"),
    ],
)
def test_bad_command_lines(words, complaint, tmp_path):
    """The program refuses to start, and says why."""
    done = subprocess.run([*PROGRAM, *words.split()], cwd=tmp_path, capture_output=True, text=True, timeout=120)

    assert (done.returncode, complaint in done.stderr, "Traceback" in done.stderr) == (2, True, False), done.stderr


def test_topology(cluster, tmp_path):
    """On request, nodes report a topology, by which Kubernetes tracks the capacity. No volume is bound to it."""
    path, sheep = tmp_path / "s", f"unix:{cluster.sheep[0].directory}/sock"
    request = {"name": "placed", "volume_capabilities": [mounted()]}
    words = ["controller", "--topology", "--endpoint", path, "--sheep", sheep]
    node = Node(None, None, HERE, topology=True).node_get_info(None)
    with subprocess.Popen([*PROGRAM, *words]) as process, closing(Caller(f"unix:{path}")) as other:
        try:
            services = [one.service.type for one in other.GetPluginCapabilities().capabilities]
            volume = other.CreateVolume(**request).volume
        finally:
            process.terminate()

    assert message_class("NodeGetInfoResponse")(**node).accessible_topology.segments
    assert 2 in services and not volume.accessible_topology


def test_parameters(driver, admin):
    """A StorageClass chooses the layout and the limits, and a VolumeAttributesClass changes the limits."""
    parameters = {
        "redundancy": " 2:1", "objectsize": "8Mi", "IOPS": "2k", "bandwidth": "50 MB/s",
        "csi.storage.k8s.io/pvc/namespace": "shop", "csi.storage.k8s.io/pvc/name": "x" * 253,
    }  # fmt: skip
    made = driver.create("tuned", 20 * MiB + 1, parameters=parameters, mutable_parameters={"iops": "300"})

    volume = admin.get_volume("tuned")
    assert (volume.id, volume.size_bytes, volume.redundancy, volume.object_bytes) == (made, 21 * MiB, "2:1", 8 * MiB)
    assert (volume.limits.iops, volume.limits.bandwidth, volume.labels["namespace"]) == (300, 50 * MiB, "shop")
    driver.ControllerModifyVolume(volume_id=made, mutable_parameters={"iops": "none", "burst": "2s"})
    limits = admin.get_volume("tuned").limits
    assert (limits.iops, limits.bandwidth, limits.burst_s) == (0, 50 * MiB, 2)
    with refused("INVALID_ARGUMENT", "use diskClass, iops"):
        driver.ControllerModifyVolume(volume_id=made, mutable_parameters={"redundancy": "3"})
    with refused("INVALID_ARGUMENT"):
        driver.ControllerModifyVolume(volume_id=made, mutable_parameters={"writeBack": "true"})
    cached = driver.create("cached", parameters={"writeBack": "True"})
    assert admin.get_volume("cached").write_back
    driver.ControllerModifyVolume(volume_id=cached, mutable_parameters={"writeBack": "false"})
    assert not admin.get_volume("cached").write_back


@pytest.mark.parametrize(
    ("fields", "code", "words"),
    [
        ({"parameters": {"replicas": "3"}}, "INVALID_ARGUMENT", "use redundancy"),
        ({"parameters": {"redundancy": "many"}}, "INVALID_ARGUMENT", "such as 4:2"),
        ({"parameters": {"redundancy": "3:1"}}, "INVALID_ARGUMENT", "such as 4:2"),
        ({"parameters": {"objectSize": "3M"}}, "INVALID_ARGUMENT", "power of two"),
        ({"parameters": {"iops": "-1"}}, "INVALID_ARGUMENT", "requests per second"),
        ({"parameters": {"burst": "1s"}}, "INVALID_ARGUMENT", "needs iops"),
        ({"parameters": {"encrypted": "true"}}, "INVALID_ARGUMENT", "provisioner-secret-name"),
        ({"capability": mounted("btrfs")}, "INVALID_ARGUMENT", "use ext4 or xfs"),
        ({"capability": {"access_mode": {"mode": 1}}}, "INVALID_ARGUMENT", "block or mount"),
        ({"capability": mounted(mode=Mode.MULTI_NODE_SINGLE_WRITER)}, "INVALID_ARGUMENT", "not supported"),
        ({"size_bytes": -1}, "INVALID_ARGUMENT", "negative"),
        ({"size_bytes": 1 << 60}, "INVALID_ARGUMENT", "at most"),
        ({"capacity_range": {"required_bytes": 2 * MiB, "limit_bytes": MiB}}, "OUT_OF_RANGE", "the limit"),
        ({"capacity_range": {"limit_bytes": 64 * MiB}, "capability": mounted("xfs")}, "OUT_OF_RANGE", "the limit"),
        (from_snapshot(ABSENT), "NOT_FOUND", ""),
        (from_volume("../x"), "NOT_FOUND", ""),
    ],
)
def test_bad_requests_leave_nothing(driver, admin, fields, code, words):
    """A request that cannot be met is refused with its cause, and makes no volume."""
    with refused(code, words):
        driver.create("refused", **fields)

    with pytest.raises(VdiNotFound):
        admin.get_volume("refused")


def test_sizes(driver, admin):
    """Sizes have a default and a minimum, and only grow."""
    made = driver.create("default", capacity_range=None)
    driver.create("small-xfs", MiB, mounted("XFS"))

    assert [admin.get_volume(name).size_bytes for name in ("default", "small-xfs")] == [1024 * MiB, 300 * MiB]
    for wanted in (2048 * MiB, 2048 * MiB, MiB):
        reply = driver.ControllerExpandVolume(volume_id=made, capacity_range={"required_bytes": wanted})
        assert (reply.capacity_bytes, reply.node_expansion_required) == (2048 * MiB, True)
    for wanted in ({"required_bytes": 1 << 50}, {"limit_bytes": MiB}):
        with refused("OUT_OF_RANGE"):
            driver.ControllerExpandVolume(volume_id=made, capacity_range=wanted)


def test_more_than_4_tib(driver, admin):
    """Such a claim gets larger objects, and can be repeated."""
    assert driver.create("large", 5 << 40) == driver.create("large", 5 << 40)
    assert admin.get_volume("large").object_bytes == 8 * MiB


def test_calls_can_be_repeated(driver, admin):
    """The same request has the same answer, another one for the name is refused, and deleting twice succeeds."""
    made = driver.create("again")
    snapshot = driver.snapshot("1", made)
    restored, cloned = (
        driver.create("restored", **from_snapshot(snapshot)),
        driver.create("cloned", **from_volume(made)),
    )

    assert (driver.create("again"), driver.create("again", MiB), driver.snapshot("1", made)) == (made, made, snapshot)
    for other in ({"size_bytes": 32 * MiB}, {"parameters": {"redundancy": "3"}}, from_snapshot(snapshot)):
        with refused("ALREADY_EXISTS"):
            driver.create("again", **other)
    with refused("ALREADY_EXISTS", "belongs to again"):
        driver.snapshot("1", cloned)
    for _ in range(2):
        driver.DeleteSnapshot(snapshot_id=snapshot)
        driver.DeleteVolume(volume_id=made)
        driver.detach(made)
    assert driver.create("restored", **from_snapshot(snapshot)) == restored
    assert driver.create("cloned", **from_volume(made)) == cloned
    assert admin.list_snapshots("again") == []


def test_a_running_call_aborts_its_repetition(driver, cluster):
    """While a call waits for the cluster, the same call ends at once, even after the caller gave up the first one.

    The controller is not ready while its only sheep is frozen, which makes Kubernetes choose another one.
    """
    fields = {"name": "slow", "volume_capabilities": [mounted()]}
    cluster.pause(0)
    try:
        calls = [driver.start("CreateVolume", **fields) for _ in range(2)]
        wait_until(lambda: any(call.done() for call in calls), "one of the calls to end")
        running, ended = sorted(calls, key=lambda call: call.done())
        running.cancel()
        with refused("ABORTED", "still running"):
            ended.result()
        with refused("ABORTED", "still running"):
            driver.CreateVolume(**fields)
        assert not driver.Probe().ready.value
    finally:
        cluster.resume(0)

    wait_until(lambda: driver.Probe().ready.value, "the driver to be ready", timeout_s=CALL_S)
    wait_until(lambda: driver.start("CreateVolume", **fields).exception() is None, "the first call to end")
    cluster.wait_members()


def test_ids_are_not_names(driver, admin):
    """The driver follows a renamed volume, and neither adopts nor deletes an operator's volume of the same name."""
    made = driver.create("moved")
    admin.rename_volume("moved", "moved-away")
    theirs = admin.create_volume("moved", 16 * MiB)

    with refused("ALREADY_EXISTS", "another origin"):
        driver.create("moved")
    driver.DeleteVolume(volume_id="moved")
    driver.DeleteVolume(volume_id=made)
    assert [one.id for one in admin.list_volumes(prefix="moved")] == [theirs.id]


def test_unpublishing_fences(driver, disk):
    """A node that is still connected cannot write after it was unpublished, and is not attached again in that state."""
    made = driver.create("fenced")
    driver.attach(made)
    with disk("fenced") as old:
        old.write(0, b"before")
        driver.attach(made)
        driver.snapshot("while-open", made)
        with refused("FAILED_PRECONDITION", f"exclusively to {HERE}"):
            driver.attach(made, ELSEWHERE)
        with refused("FAILED_PRECONDITION"):
            driver.DeleteVolume(volume_id=made)
        driver.detach(made)
        with pytest.raises(NbdError):
            old.write(0, b"after!")
        driver.attach(made, ELSEWHERE)
        assert driver.ControllerGetVolume(volume_id=made).status.published_node_ids == [ELSEWHERE]
        driver.detach(made, ELSEWHERE)
        with refused("FAILED_PRECONDITION", "still has the volume open"):
            driver.attach(made)
        with pytest.raises(NbdError):
            old.write(0, b"after!")

    driver.attach(made)
    with disk("fenced") as new:
        assert new.read(0, 6) == b"before"
        new.write(0, b"again")


def test_several_writers_need_a_raw_device(driver, admin):
    """Two nodes share a raw volume, as in a live migration. A file system has one writer, or only readers."""
    shared, readers = raw(Mode.MULTI_NODE_MULTI_WRITER), mounted(mode=Mode.MULTI_NODE_READER_ONLY)
    made = driver.create("migrating", capability=shared)
    for capability in (shared, readers):
        for node in (HERE, ELSEWHERE):
            driver.attach(made, node, capability)
        assert admin.get_volume("migrating").attachments.hosts == (HERE, ELSEWHERE)
        with refused("ALREADY_EXISTS"):
            driver.attach(made, HERE, raw())
        driver.detach(made, "")

    unsafe = mounted("ext4", Mode.MULTI_NODE_MULTI_WRITER)
    with refused("INVALID_ARGUMENT", "volumeMode: Block"):
        driver.create("unsafe", capability=unsafe)
    with refused("INVALID_ARGUMENT", "volumeMode: Block"):
        driver.attach(made, HERE, unsafe)
    with refused("NOT_FOUND"):
        driver.attach(made, "worker1", shared)
    assert not driver.ValidateVolumeCapabilities(volume_id=made, volume_capabilities=[unsafe]).HasField("confirmed")
    assert driver.ValidateVolumeCapabilities(volume_id=made, volume_capabilities=[shared]).HasField("confirmed")
    assert driver.GetCapacity(volume_capabilities=[unsafe]).available_capacity == 0


def test_copies_outlive_their_sources(driver, admin, disk, cluster):
    """A snapshot outlives its volume, also one in the trash, and a clone outlives its snapshot and its source."""
    cluster.dog("vdi", "trash", "keep", "1d")
    made = driver.create("origin")
    with disk("origin") as origin:
        origin.write(0, b"first")
        snapshot = driver.snapshot("kept", made)
        origin.write(0, b"later")
        driver.create("twin", 32 * MiB, **from_volume(made))
    assert [one.tag for one in admin.list_snapshots("origin")] == ["csi.kept"]
    admin.take_snapshot("origin", "csi-clone.interrupted")
    driver.DeleteVolume(volume_id=made)
    assert [one.tag for one in admin.list_snapshots("origin")] == ["csi.kept"]
    found = driver.GetSnapshot(snapshot_id=snapshot).snapshot
    assert (found.ready_to_use, found.size_bytes) == (True, 16 * MiB)
    assert abs(found.creation_time.seconds - time.time()) < 24 * 3600
    driver.create("heir", MiB, **from_snapshot(snapshot))
    driver.DeleteSnapshot(snapshot_id=snapshot)
    cluster.dog("vdi", "trash", "purge", "-f", "origin")
    cluster.dog("vdi", "trash", "keep", "off")

    with disk("heir") as heir, disk("twin") as twin:
        assert (heir.read(0, 5), heir.size_bytes) == (b"first", 16 * MiB)
        assert (twin.read(0, 5), twin.size_bytes) == (b"later", 32 * MiB)


def created(driver, name, **fields):
    """Repeats CreateVolume while it ends with ABORTED, as Kubernetes does."""

    def ends():
        error = driver.start("CreateVolume", name=name, volume_capabilities=[mounted()], **fields).exception()
        assert error is None or error.code().name == "ABORTED", error.details()
        return error is None

    wait_until(ends, "the volume", timeout_s=CALL_S)


def test_a_copy_has_the_redundancy_of_its_class(driver, admin, disk):
    """A copy is handed out when its objects have the redundancy of its class, by default that of the cluster."""
    source = driver.create("scratch", parameters={"redundancy": "1"})
    with disk("scratch") as scratch:
        scratch.write(0, b"worth keeping")
    snapshot = driver.snapshot("of-scratch", source)

    def is_counted(name, redundancy):
        return set(admin.volume_details(name).redundancies) == {redundancy}

    created(driver, "promoted", **from_snapshot(snapshot))
    created(driver, "coded", parameters={"redundancy": "2:1"}, **from_volume(source))

    assert [job.what for job in admin.list_jobs() if job.id.startswith("move-")] == []
    for name, redundancy in {"promoted": "2", "coded": "2:1", "scratch": "1"}.items():
        assert "csi-moving-to" not in admin.get_volume(name).labels
        wait_until(partial(is_counted, name, redundancy), f"{name} to have the redundancy {redundancy}", timeout_s=120)
        with disk(name) as copy:
            assert copy.read(0, 13) == b"worth keeping"
    with refused("INVALID_ARGUMENT", "cannot get 4: redundancy 4 needs 4 zones"):
        driver.create("too-wide", parameters={"redundancy": "4"}, **from_volume(source))
    assert admin.list_volumes(prefix="too-wide") == []


def test_an_interrupted_copy_is_finished(driver, admin):
    """A controller that died between the clone and its move has left a volume that the next call moves."""
    snapshot = driver.snapshot("of-weak", driver.create("weak", parameters={"redundancy": "1"}))
    admin.clone_snapshot(ById(snapshot), "half", labels={"csi-source": snapshot, "csi-moving-to": "3"})

    with refused("ALREADY_EXISTS", "has the redundancy 3"):
        driver.create("half", parameters={"redundancy": "1"}, **from_snapshot(snapshot))
    created(driver, "half", parameters={"redundancy": "3"}, **from_snapshot(snapshot))
    assert (admin.get_volume("half").redundancy, admin.get_volume("half").labels) == ("3", {"csi-source": snapshot})


def test_encryption(driver, admin):
    """A class with encryption never yields a plain volume, not even from a plain source."""
    encrypted = {"parameters": {"encrypted": "true"}, "secrets": SECRET}
    made, plain = driver.create("secret", **encrypted), driver.create("plain")

    assert driver.create("secret", **encrypted) == made
    with refused("ALREADY_EXISTS", "another passphrase"):
        driver.create("secret", **encrypted | {"secrets": {"passphrase": "other"}})
    with refused("INVALID_ARGUMENT", "the source is not encrypted"):
        driver.create("secret-copy", **encrypted, **from_volume(plain))
    copy = admin.get_volume(ById(driver.create("secret-copy", **encrypted, **from_volume(made))))
    assert (copy.encrypted, copy.size_bytes, admin.list_snapshots("plain")) == (True, 16 * MiB, [])


def test_group_snapshots(driver, admin):
    """A group is taken, found and deleted as a whole, also after an interrupted deletion."""
    volumes = [driver.create(name) for name in ("table", "log")]
    group = driver.CreateVolumeGroupSnapshot(name="both", source_volume_ids=volumes).group_snapshot
    named = {"group_snapshot_id": "both", "snapshot_ids": [one.snapshot_id for one in group.snapshots]}

    assert [(one.source_volume_id, one.group_snapshot_id) for one in group.snapshots] == [(v, "both") for v in volumes]
    assert driver.CreateVolumeGroupSnapshot(name="both", source_volume_ids=volumes).group_snapshot == group
    assert list(driver.GetVolumeGroupSnapshot(**named).group_snapshot.snapshots) == list(group.snapshots)[::-1]
    with refused("ALREADY_EXISTS"):
        driver.CreateVolumeGroupSnapshot(name="both", source_volume_ids=volumes[:1])
    with refused("INVALID_ARGUMENT", "delete the group"):
        driver.DeleteSnapshot(snapshot_id=group.snapshots[0].snapshot_id)
    with refused("INVALID_ARGUMENT", "other snapshots"):
        driver.DeleteVolumeGroupSnapshot(group_snapshot_id="both", snapshot_ids=[ABSENT])
    admin.delete_snapshot(ById(group.snapshots[0].snapshot_id))
    for _ in range(2):
        driver.DeleteVolumeGroupSnapshot(**named)
    with refused("NOT_FOUND"):
        driver.GetVolumeGroupSnapshot(**named)


def test_lists(driver, admin):
    """Pages add up to the whole list, and snapshots can be chosen by id or by volume."""
    volumes = [driver.create(f"listed-{number}") for number in range(3)]
    snapshots = [driver.snapshot(f"listed-{number}", volumes[0]) for number in range(3)]

    def listed(method, **fields):
        page = method(max_entries=2, **fields)
        assert len(page.entries) <= 2
        return [
            *page.entries,
            *(listed(method, **fields | {"starting_token": page.next_token}) if page.next_token else ()),
        ]

    assert listed(driver.ListVolumes) == list(driver.ListVolumes().entries)
    assert [one.volume.volume_id for one in listed(driver.ListVolumes)] == [one.id for one in admin.list_volumes()]
    assert [one.snapshot.snapshot_id for one in listed(driver.ListSnapshots, source_volume_id=volumes[0])] == snapshots
    assert len(listed(driver.ListSnapshots, snapshot_id=snapshots[1])) == 1
    assert listed(driver.ListSnapshots, snapshot_id=snapshots[1], source_volume_id=volumes[1]) == []
    assert not driver.ControllerGetVolume(volume_id=volumes[0]).status.volume_condition.abnormal
    with refused("ABORTED"):
        driver.ListVolumes(starting_token="no token")


def test_disk_classes(driver, admin):
    """A class chooses the disks of a new volume or clone, and a VolumeAttributesClass moves a volume."""
    ssd = {"parameters": {"diskClass": "SSD"}}
    anywhere = driver.create("anywhere")
    driver.create("classed", **ssd)
    driver.create("classed-copy", **ssd, **from_volume(anywhere))

    assert [one.disk_class for one in admin.list_volumes(prefix="classed")] == ["ssd", "ssd"]
    with refused("ALREADY_EXISTS", "disk class any"):
        driver.create("anywhere", **ssd)
    with refused("INVALID_ARGUMENT", "tape"):
        driver.create("archived", parameters={"diskClass": "tape"})
    assert driver.GetCapacity(**ssd).available_capacity > 0
    assert driver.GetCapacity(parameters={"diskClass": "tape"}).available_capacity == 0
    driver.ControllerModifyVolume(volume_id=anywhere, mutable_parameters=ssd["parameters"])
    assert admin.get_volume("anywhere").disk_class == "ssd"


def test_capacity_depends_on_the_redundancy(driver):
    """One replica leaves room for more than four do."""
    one, four = (driver.GetCapacity(parameters={"redundancy": text}).available_capacity for text in "14")

    assert one > 2 * four > 0
