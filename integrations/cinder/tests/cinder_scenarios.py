"""What users do through Cinder's API layer. Each public function runs inside ``cinder_services``."""

import subprocess
import time
import uuid
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

from cinder import exception, interface, objects
from cinder.group.api import API as GroupApi
from cinder.interface import volume_driver, volume_group_driver, volume_manageable_driver, volume_snapshot_revert
from cinder.volume import group_types, qos_specs, volume_types
from cinder.volume.api import API as VolumeApi
from os_brick.initiator import connector as brick
from os_brick.initiator.connectors import nvmeof
from tests.support.nvme_host import NvmeHost

from sheepdog.client.management import Client

MiB, GiB = 1 << 20, 1 << 30
DEADLINE_S = 240


class Cloud:
    """Cinder's API layer, and a client of the cluster beside it."""

    def __init__(self, context, driver, directory):
        self.context, self.driver, self.directory = context, driver, Path(directory)
        self.api, self.groups = VolumeApi(), GroupApi()
        self.cluster = Client(
            driver.configuration.sheepdog_nodes, certificate=driver.configuration.sheepdog_certificate
        )

    def settled(self, thing, wanted="available"):
        """Waits until Cinder has finished its work on an object, and returns it."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            try:
                thing.refresh()
            except exception.NotFound:
                assert wanted == "deleted"
                return None
            if not thing.status.endswith("ing") or time.monotonic() > deadline:
                assert thing.status == wanted, f"{thing.obj_name()} is {thing.status}"
                return thing
            time.sleep(0.1)

    def new_type(self, qos=None, **extra):
        made = volume_types.create(self.context, str(uuid.uuid4()), extra)
        if qos:
            specs = qos_specs.create(self.context, str(uuid.uuid4()), {"consumer": "back-end", **qos})
            qos_specs.associate_qos_with_type(self.context, specs.id, made["id"])
        return objects.VolumeType.get_by_id(self.context, made["id"])

    def create(self, size=1, wanted="available", **options):
        return self.settled(self.api.create(self.context, size, "", "", **options), wanted)

    def write(self, volume, data):
        with closing(self.cluster.open_volume(volume.name)) as disk:
            disk.write(0, data)

    def read(self, volume, length):
        with closing(self.cluster.open_volume(volume.name, read_only=True)) as disk:
            return bytes(disk.read(0, length))

    def attach(self, volume, nqn):
        """Attaches a new guest on that host, as Nova does."""
        volume.refresh()
        attachment = self.api.attachment_create(self.context, volume, str(uuid.uuid4()), {"nqn": nqn, "host": nqn})
        attachment.attach_status = "attached"
        attachment.save()
        volume.update({"status": "in-use", "attach_status": "attached"})
        volume.save()
        volume.refresh()
        return attachment

    def detach(self, attachment):
        nova = self.context.deepcopy()
        nova.service_roles = ["service"]
        self.api.attachment_delete(nova, objects.VolumeAttachment.get_by_id(self.context, attachment.id))


@contextmanager
def _raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"no {kind.__name__}")


def _host(attachment):
    """A connection with nothing but what Cinder has told the compute host."""
    info = attachment.connection_info
    address, port, _ = info["portals"][0]
    return NvmeHost(f"{address}:{port}", info["target_nqn"], info["host_nqn"])


def interface_checker(cloud):
    """Cinder's own interface classes accept the driver, and its statistics describe the cluster."""
    kind = type(cloud.driver)
    stats = cloud.driver.get_volume_stats(refresh=True)

    assert kind in interface._volume_register
    for duties in (
        volume_driver.VolumeDriverCore,
        volume_group_driver.VolumeGroupDriver,
        volume_snapshot_revert.VolumeSnapshotRevertDriver,
        volume_manageable_driver.VolumeManagementDriver,
    ):
        assert issubclass(kind, duties), duties
    assert 0 < stats["free_capacity_gb"] <= stats["total_capacity_gb"]


def snapshots_and_clones(cloud):
    """Data follows snapshots, clones and a revert, and deleting everything leaves nothing in the cluster."""
    api, context = cloud.api, cloud.context
    volume = cloud.create()
    cloud.write(volume, b"one")
    snapshot = cloud.settled(api.create_snapshot(context, volume, "", ""))
    cloud.write(volume, b"two")
    restored, clone = cloud.create(2, snapshot=snapshot), cloud.create(source_volume=volume)
    api.revert_to_snapshot(context, volume, snapshot)
    cloud.settled(volume)
    api.delete_snapshot(context, cloud.settled(snapshot))
    cloud.settled(snapshot, "deleted")

    assert [cloud.read(one, 3) for one in (volume, restored, clone)] == [b"one", b"one", b"two"]
    assert cloud.cluster.get_volume(restored.name).size_bytes == 2 * GiB
    for one in (volume, restored, clone):
        api.delete(context, one)
        cloud.settled(one, "deleted")
        assert cloud.cluster.list_volumes(prefix=one.name) == cloud.cluster.list_snapshots(one.name) == []


def attach_and_extend(cloud):
    """A host uses the volume by NVMe, sees it grow, is cloned while it runs, and is cut off by the detach."""
    volume = cloud.create()
    attachment = cloud.attach(volume, "nqn.2026-01.example:one")
    with _host(attachment) as host, mock.patch("cinder.compute.nova.API.extend_volume"):
        host.write(0, b"x" * 512)
        cloud.api.extend_attached_volume(cloud.context, volume, 2)
        cloud.settled(volume, "in-use")
        clone = cloud.create(2, source_volume=volume)
        assert (host.size_bytes(), host.read(0, 512), cloud.read(clone, 1)) == (2 * GiB, b"x" * 512, b"x")
        cloud.detach(attachment)
        with _raises(Exception):
            host.write(0, b"y" * 512)

    assert (cloud.read(volume, 1), cloud.settled(volume).status) == (b"x", "available")


def multi_attach(cloud):
    """A host keeps its access until its last guest is detached."""
    volume = cloud.create(volume_type=cloud.new_type(multiattach="<is> True"))
    one, two = "nqn.2026-01.example:one", "nqn.2026-01.example:two"
    attachments = [cloud.attach(volume, nqn) for nqn in (one, one, two)]
    seen = []
    for attachment in attachments:
        seen.append(cloud.cluster.get_volume(volume.name).attachments.hosts)
        cloud.detach(attachment)

    assert seen == [(one, two), (one, two), (two,)]
    assert cloud.cluster.get_volume(volume.name).attachments.hosts == ()


def os_brick_connects(cloud):
    """os-brick's connector reaches the volume through every portal. A user-space host stands in for the kernel."""
    info = cloud.attach(cloud.create(), "nqn.2026-01.example:brick").connection_info
    sysfs, hosts = cloud.directory / "sysfs", []

    def nvme(words):
        given = dict(zip(words[1::2], words[2::2], strict=True))
        hosts.append(host := NvmeHost(f"{given['-a']}:{given['-s']}", given["-n"], given["-q"]))
        descriptors = host.identify(3, 1)
        at = 0
        while descriptors[at] != 3:  # the descriptor with the UUID
            at += 4 + descriptors[at + 1]
        controller = sysfs / f"nvme{len(hosts)}"
        (controller / "nvme1n1").mkdir(parents=True)
        for name, text in {
            "subsysnqn": given["-n"], "transport": given["-t"], "hostnqn": given["-q"], "state": "live",
            "address": f"traddr={given['-a']},trsvcid={given['-s']}", "nvme1n1/nsid": "1",
            "nvme1n1/uuid": str(uuid.UUID(bytes=bytes(descriptors[at + 4 : at + 20]))),
            "nvme1n1/nguid": str(uuid.UUID(bytes=bytes(host.identify(0, 1)[104:120]))),
        }.items():  # fmt: skip
            (controller / name).write_text(text)
        return "", ""

    connector = brick.InitiatorConnector.factory(info["driver_volume_type"], "", use_multipath=True)
    with (
        mock.patch.object(nvmeof, "NVME_CTRL_SYSFS_PATH", f"{sysfs}/"),
        mock.patch.object(connector, "run_nvme_cli", nvme),
        mock.patch.object(connector, "_do_multipath", return_value=True),
    ):
        device = connector.connect_volume(dict(info))

    assert (device["path"], [host.size_bytes() for host in hosts]) == ("/dev/nvme1n1", [GiB, GiB])
    for host in hosts:
        host.close()


def types_and_retype(cloud):
    """A type sets redundancy, caching and limits. A retype changes the last two, and a wrong type makes no volume."""
    single = {"sheepdog:redundancy": "1"}
    volume = cloud.create(volume_type=cloud.new_type({"total_iops_sec": "500"}, **single))
    before = cloud.cluster.get_volume(volume.name)
    faster = cloud.new_type({"total_bytes_sec": str(50 * MiB)}, **single, **{"sheepdog:write_back": "True"})
    for new in (faster, cloud.new_type()):  # the second has another redundancy, and may not migrate
        cloud.api.retype(cloud.context, volume, new.id, "never")
        assert cloud.settled(volume).volume_type_id == faster.id
    after = cloud.cluster.get_volume(volume.name)
    refused = cloud.create(wanted="error", volume_type=cloud.new_type({"read_iops_sec": "5"}))

    assert (before.redundancy, before.limits.iops, before.write_back) == ("1", 500, False)
    assert (after.limits.iops, after.limits.bandwidth, after.write_back) == (0, 50 * MiB, True)
    assert cloud.cluster.list_volumes(prefix=refused.name) == []


def a_copy_has_the_redundancy_of_its_type(cloud):
    """The image cache clones across types. The default type must not inherit one replica."""
    source = cloud.create(volume_type=cloud.new_type(**{"sheepdog:redundancy": "1"}))
    cloud.write(source, b"cached")
    copy = cloud.create()
    cloud.cluster.delete_volume(copy.name)

    cloud.driver.create_cloned_volume(copy, source)

    assert (cloud.cluster.get_volume(copy.name).redundancy, cloud.read(copy, 6)) == ("2", b"cached")
    assert all("move" not in job.what for job in cloud.cluster.list_jobs())


def more_than_4_tib(cloud):
    """Such a volume gets larger objects."""
    volume = cloud.create()
    cloud.cluster.delete_volume(volume.name)
    volume.size = 5000

    cloud.driver.create_volume(volume)

    found = cloud.cluster.get_volume(volume.name)
    cloud.cluster.delete_volume(found)
    assert (found.size_bytes, found.object_bytes) == (5000 * GiB, 8 * MiB)


def groups(cloud):
    """A group is snapshotted and cloned as a whole, and deleted with its volumes."""
    api, context, kind = cloud.groups, cloud.context, cloud.new_type()
    group_type = group_types.create(context, "consistent", {"consistent_group_snapshot_enabled": "<is> True"})
    group = cloud.settled(api.create(context, "", "", group_type["id"], [kind.id]))
    for data in (b"a", b"b"):
        cloud.write(cloud.create(volume_type=kind, group=group), data)
    snapshot = cloud.settled(api.create_group_snapshot(context, cloud.settled(group), "", ""))
    copies = [
        cloud.settled(api.create_from_src(context, "", "", snapshot.id, None)),
        cloud.settled(api.create_from_src(context, "", "", None, group.id)),
    ]
    api.delete_group_snapshot(context, snapshot)
    cloud.settled(snapshot, "deleted")

    for one in (*copies, group):
        volumes = objects.VolumeList.get_all_by_generic_group(context, one.id)
        assert sorted(cloud.read(volume, 1) for volume in volumes) == [b"a", b"b"]
        api.delete(context, one, delete_volumes=True)
        cloud.settled(one, "deleted")
        for volume in volumes:
            assert cloud.cluster.list_volumes(prefix=volume.name) == cloud.cluster.list_snapshots(volume.name) == []


def adopt(cloud):
    """An existing volume is listed, adopted with its data, and released. One in use is refused."""
    api, context = cloud.api, cloud.context
    old, busy = cloud.cluster.create_volume("old", 5 * MiB), cloud.cluster.create_volume("busy", MiB)
    cloud.write(old, b"kept")
    cloud.cluster.attach(busy, "192.0.2.7")

    def manage(name):
        return api.manage_existing(context, "test@sheep#sheepdog", None, {"source-name": name})

    listed = api.get_manageable_volumes(
        context, "test@sheep", None, limit=1000, offset=0, sort_keys=["size"], sort_dirs=["asc"]
    )
    safe = {one["reference"]["source-name"]: one["safe_to_manage"] for one in listed}
    volume = cloud.settled(manage("old"))
    for name in ("busy", "missing"):
        refused = manage(name)
        deadline = time.monotonic() + DEADLINE_S
        while not refused.status.startswith("error"):
            assert refused.status != "available" and time.monotonic() < deadline
            time.sleep(0.1)
            refused.refresh()
    with _raises(exception.ManageExistingInvalidReference):
        cloud.driver.manage_existing_get_size(volume, {"source-id": old.id})
    api.delete(context, volume, unmanage_only=True)
    cloud.settled(volume, "deleted")

    assert (safe["old"], safe["busy"], volume.size, cloud.read(volume, 4)) == (True, False, 1, b"kept")
    assert cloud.cluster.get_volume(old).size_bytes == GiB


class _Glance:
    """Holds one image in a file."""

    temp_images = None  # Cinder keeps its downloads here

    def __init__(self, path):
        self.path = path

    def show(self, context, image_id):
        return {"id": image_id, "disk_format": "qcow2", "container_format": "bare", "size": self.path.stat().st_size}

    def download(self, context, image_id, data):
        data.write(self.path.read_bytes())

    def update(self, context, image_id, meta, data, **options):
        self.path.write_bytes(data.read())


def images(cloud):
    """An image replaces all that a used volume held, stays thin, and comes back the same."""
    raw, glance = cloud.directory / "image.raw", _Glance(cloud.directory / "image.qcow2")
    with raw.open("wb") as image:
        image.truncate(64 * MiB)
        image.seek(20 * MiB)
        image.write(b"boot" * 1000)
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, glance.path], check=True)
    volume = cloud.create()
    cloud.write(volume, b"former content")
    cloud.detach(cloud.attach(volume, "nqn.2026-01.example:one"))

    cloud.driver.copy_image_to_volume(cloud.context, volume, glance, str(uuid.uuid4()))
    assert cloud.cluster.get_volume(volume.name).allocated_bytes == 4 * MiB
    glance.path.unlink()
    meta = {"id": str(uuid.uuid4()), "disk_format": "qcow2", "container_format": "bare"}
    cloud.driver.copy_volume_to_image(cloud.context, volume, glance, meta)

    subprocess.run(["qemu-img", "compare", "-q", "-f", "raw", "-F", "qcow2", raw, glance.path], check=True)
    assert cloud.cluster.list_snapshots(volume.name) == []
