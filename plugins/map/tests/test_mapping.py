"""The mapper against a fake kernel, and the names, units and messages of mappings."""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.fakes.nbd_kernel import FakeKernel

from sheepdog.errors import TransportError
from sheepdog_map import shutdown, usage
from sheepdog_map.edges import units
from sheepdog_map.kernel import FLAG_READ_ONLY
from sheepdog_map.launchers import MAPPER, Systemd
from sheepdog_map.mapper import DeviceRemoved, Mapper
from sheepdog_map.netlink import CONNECT, LINK_DEAD, NetlinkKernel
from sheepdog_map.records import (
    Endpoint,
    Mapping,
    MappingError,
    NotMapped,
    Records,
    State,
    VolumeGone,
    VolumeId,
    default_name,
    is_valid_name,
)
from sheepdog_map.source import Export

MiB = 1 << 20
MAPPING = Mapping("data", VolumeId("c1", "v1"), Endpoint("unix:/sock", ("unix:/nbd",)), "token")


class FakeSource:
    def __init__(self) -> None:
        self.size_bytes = self.opened_bytes = MiB
        self.error: Exception | None = None
        self.opens = 0

    def open(self) -> Export:
        if self.error is not None:
            raise self.error
        self.opens += 1
        self.opened_bytes = self.size_bytes
        return Export(socket.socket(socket.AF_UNIX), "data", self.size_bytes, 1)

    def changed(self) -> bool:
        if self.error is not None:
            raise self.error
        return self.size_bytes != self.opened_bytes


class Host:
    def __init__(self, records: Records) -> None:
        self.records, self.kernel, self.source = records, FakeKernel(), FakeSource()

    def start(self, mapping: Mapping = MAPPING) -> Mapper:
        """A mapper that has nothing left to do."""
        mapper = Mapper(mapping, self.kernel, self.source, self.records)
        mapper.step()
        mapper.step()
        return mapper

    @property
    def state(self) -> State:
        return self.records.status("data").state

    @property
    def connected(self) -> bool:
        return self.kernel.devices[0].stream is not None


@pytest.fixture
def records(tmp_path) -> Records:
    return Records(str(tmp_path / "run"), str(tmp_path / "etc"), str(tmp_path / "links"))


@pytest.fixture
def host(records):
    made = Host(records)
    yield made
    made.kernel.close()


def test_first_connection(host):
    """The device has whole sectors, the mapping's options and a link. An idle mapper opens no further connection."""
    host.source.size_bytes = MiB + 100
    mapper = host.start(replace(MAPPING, read_only=True, timeout_s=7))
    opens = host.source.opens
    mapper.step()

    made = host.kernel.devices[0]
    assert (made.device.size_bytes, made.flags, made.timeout_s, made.announced) == (MiB, 1 | FLAG_READ_ONLY, 7, True)
    assert os.path.realpath(host.records.link("data")) == "/dev/nbd0"
    assert (host.state, host.source.opens) == (State.CONNECTED, opens)


@pytest.mark.parametrize(
    ("error", "state"), [(TransportError("refused"), State.CONNECTING), (VolumeGone("deleted"), State.MISSING)]
)
def test_waits_for_the_volume(host, error, state):
    """The device stays while the volume cannot be opened, and gets a connection afterwards."""
    mapper = host.start()
    host.kernel.break_connection(0)
    host.source.error = error
    mapper.step()
    mapper.step()
    assert (host.state, host.records.status("data").reason, host.connected) == (state, str(error), False)

    host.source.error = None
    mapper.step()
    assert (host.state, host.connected) == (State.CONNECTED, True)


def test_ignored_socket_is_offered_again(host):
    """The kernel may send its event before it marks the old socket dead, and then sends no second event."""
    mapper = host.start()
    old = host.kernel.devices[0].stream.dup()
    host.kernel.break_connection(0)
    host.kernel.devices[0].stream = old
    mapper.step()
    old.close()
    host.kernel.devices[0].stream = None
    mapper.step()

    assert host.connected


@pytest.mark.parametrize("broken", [False, True])
def test_new_mapper_adopts_the_device(host, broken):
    """A new mapper keeps a live connection, and replaces one that broke while no mapper ran."""
    host.start()
    old = host.kernel.devices[0].stream
    if broken:
        host.kernel.break_connection(0)
    host.source.size_bytes = 2 * MiB
    host.start()

    (made,) = host.kernel.devices.values()
    assert host.connected and (made.stream is old) != broken
    assert made.device.size_bytes == 2 * MiB


def test_leftover_device_is_not_adopted(host):
    """A device that was unmapped by force has failed I/O, so a later mapping of the volume must not revive it."""
    first = host.start()
    host.kernel.devices[0].users.append("mounted on /mnt")
    host.kernel.disconnect(first.device)

    assert host.start(replace(MAPPING, token="later")).device.index == 1 and not host.connected


def test_device_only_grows(host):
    """A resize reaches the device, and a reconnection that reports the old size does not undo it."""
    mapper = host.start()
    host.source.size_bytes = 3 * MiB
    mapper.step()
    host.source.size_bytes = MiB
    host.kernel.break_connection(0)
    mapper.step()

    assert host.connected and host.kernel.devices[0].device.size_bytes == 3 * MiB


def test_failed_check_keeps_the_connection(host):
    """A sheep that does not answer the size check may still serve I/O."""
    mapper = host.start()
    host.source.error = TransportError("no answer")
    mapper.step()

    assert (host.state, host.connected) == (State.CONNECTED, True)


def test_removed_device_loses_its_link(host):
    """The link does not lead to another volume after another program has disconnected and reused the device."""
    mapper = host.start()
    host.kernel.disconnect(mapper.device)
    host.start(replace(MAPPING, name="other", volume=VolumeId("c1", "v2")))

    with pytest.raises(DeviceRemoved):
        mapper.step()
    assert os.listdir(host.records.links) == ["other"]


def test_names_are_inert():
    """Each volume and snapshot gets a name of its own that is safe in paths, units and udev rules."""
    volumes = [
        "web-01.img",
        "..",
        "../etc",
        "-f",
        "a b",
        'a"\n%i$x',
        "a@b",
        "a:40b",
        "é",
        "\udcff",
        "x" * 254,
        "x" * 255,
    ]
    names = [*map(default_name, volumes), default_name("a", "b"), default_name("a", "../b")]

    assert all(map(is_valid_name, names)) and len(set(names)) == len(names)
    assert (names[0], names[2], names[-2]) == ("web-01.img", ":2e.:2fetc", "a@b")
    assert not any(map(is_valid_name, ["", ".", "a/b", "-f", "a\n", "x" * 101]))


def test_records(records, tmp_path):
    """A mapping is read as it was written. A damaged file is named, and a path is no name."""
    records.write(MAPPING)
    assert records.read("data") == MAPPING
    records.write(replace(MAPPING, persistent=True))
    assert (records.names(), records.read("data").persistent) == (["data"], True)
    with pytest.raises(NotMapped):
        records.read("../run/data")
    (tmp_path / "etc/data.json").write_text("{}")
    with pytest.raises(MappingError, match=r"etc/data\.json .*restore or remove"):
        records.read("data")


@pytest.mark.parametrize("persistent", [False, True])
def test_units(records, tmp_path, persistent):
    """Only a persistent mapping leaves files in /etc and is enabled. Stopping removes all files."""
    commands = []
    launcher = Systemd(records, str(tmp_path / "root"), lambda command: commands.append(command[1]) or "")
    mapping = replace(MAPPING, persistent=persistent)
    launcher.start(mapping)
    base = tmp_path / "root" / ("etc" if persistent else "run")

    assert (
        "After=network-online.target sheepdog.service\nBefore=pve-guests.service pve-ha-lrm.service"
        in (base / "systemd/system/sheepdog-map@data.service").read_text()
    )
    assert '=="sheepdog:c1:v1:token", SYMLINK+="sheepdog/data"' in next(base.glob("udev/rules.d/*")).read_text()
    assert ("enable" in commands, commands[-1]) == (persistent, "start")
    launcher.stop(mapping)
    assert [path for path in (tmp_path / "root").rglob("*") if path.is_file()] == []


def test_shutdown(host, records, tmp_path, monkeypatch):
    """Devices without a service are unmounted, flushed and disconnected, even if that fails or a record is damaged."""
    services, steps = Systemd(records, str(tmp_path / "root"), lambda _: ""), []
    served = replace(MAPPING, name="served", token="other")
    for mapping in (MAPPING, served):
        records.write(mapping)
        host.start(mapping)
    services.start(served)
    (tmp_path / "run/broken.json").write_text("{")
    monkeypatch.setattr(usage, "mount_points", lambda device: [f"/staged{device}", f"/published{device}"])

    shutdown.release(services, host.kernel, lambda command: steps.append((command, host.connected)))

    unmount = ["umount", "--namespace=1", "--", "/published/dev/nbd0", "/staged/dev/nbd0"]
    assert steps == [(unmount, True), (["sync"], True)]
    assert list(host.kernel.devices) == [1]


@pytest.mark.parametrize("stopping", [False, True])
def test_a_restart_of_the_sheep_releases_nothing(monkeypatch, stopping):
    """The unit of the sheep runs the program at every stop."""
    calls = []
    monkeypatch.setattr(shutdown, "host_is_stopping", lambda: stopping)
    monkeypatch.setattr(shutdown, "release", lambda *_: calls.append("now"))
    monkeypatch.setattr(shutdown, "release_later", lambda *_: calls.append("later"))

    assert (shutdown.main([]), calls) == (0, ["now" if stopping else "later"])


def test_shutdown_after_the_sheep_has_stopped(host, records, tmp_path):
    """A host with devices that have no service gets a unit that releases them, and other hosts do not."""
    commands = []
    services = Systemd(records, str(tmp_path / "root"), lambda command: commands.append(command) or "")
    shutdown.release_later(services, host.kernel)
    records.write(MAPPING)
    host.start(MAPPING)

    shutdown.release_later(services, host.kernel)

    (command,) = commands
    assert {"systemd-run", "--no-block", "--remain-after-exit"} <= set(command) and host.connected
    assert "--property=Before=sheepdog.service" in command
    assert any(word.startswith("--property=ExecStop=") and word.endswith(shutdown.__name__) for word in command)


def test_refusal_of_systemd(records, tmp_path):
    """The error has the command and its complaint."""
    with pytest.raises(MappingError, match="'systemctl daemon-reload' failed: Access denied"):
        Systemd(records, str(tmp_path), lambda _: "Access denied").start(MAPPING)


def tree(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_users(tmp_path):
    """Each use of the device or of a partition is named. Uses of other devices, and udev's probing, are not."""
    tree(tmp_path, {
        "sys/block/nbd1/dev": "43:32\n",
        "sys/block/nbd1/nbd1p1/dev": "43:33\n",
        "sys/block/nbd1/nbd1p2/holders/dm-0": "",
        "sys/block/loop3/loop/backing_file": "/dev/nbd1\n",
        "sys/block/loop4/loop/backing_file": "/nbd1\n",  # made in a container that has ended
        "sys/block/loop5/loop/backing_file": "/srv/images/nbd1\n",
        "proc/swaps": "Filename Type\n/dev/nbd1p2   partition\n",
        "proc/self/mountinfo": "1 0 43:33 / /my\\040data rw - ext4 /dev/x rw\n2 0 43:320 / /b rw - xfs /dev/nbd10 rw\n",
        "proc/7/comm": "dd\n",
        "proc/8/comm": "(udev-worker)\n",
    })  # fmt: skip
    for pid in "78":
        (tmp_path / "proc" / pid / "fd").mkdir()
        (tmp_path / "proc" / pid / "fd/3").symlink_to("/dev/nbd1")

    assert usage.users("/dev/nbd1", tmp_path) == [
        "mounted on /my data",
        "part of /dev/dm-0",
        "the backing file of /dev/loop3",
        "the backing file of /dev/loop4",
        "in use as swap space",
        "open in process 7 (dd)",
    ]
    assert usage.users("/dev/nbd2", tmp_path) == []
    (tmp_path / "sys/fs/ext4/nbd2").mkdir(parents=True)
    assert usage.users("/dev/nbd2", tmp_path) == ["mounted in another mount namespace, or unmounted lazily"]


def test_devices_are_found_in_sysfs(tmp_path):
    """The backend identifier names the device. A free device has none."""
    tree(tmp_path, {"block/nbd0/size": "0\n", "block/nbd12/size": "2048\n", "block/nbd12/backend": "ours\n"})
    kernel = NetlinkKernel(str(tmp_path))

    assert (kernel.find("ours").path, kernel.find("ours").size_bytes, kernel.find("other")) == ("/dev/nbd12", MiB, None)
    tree(tmp_path, {"block/nbd0/backend": "ours\n", "block/nbd12/backend": "other\n"})
    assert kernel.find("ours").path == "/dev/nbd0"


def test_netlink_messages():
    """The installed pyroute2 gives the bytes that linux/nbd-netlink.h and linux/genetlink.h describe."""
    from sheepdog_map import messages

    def attribute(kind: int, value: bytes) -> bytes:
        return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)

    def message(kind: int, flags: int, body: bytes) -> bytes:
        return struct.pack("IHHII", 16 + len(body), kind, flags, 0, 0) + body

    def u32(number: int) -> bytes:
        return struct.pack("I", number)

    request = messages.request(33, CONNECT, {"SIZE_BYTES": 1 << 40, "BACKEND_IDENTIFIER": "id"})
    sockets = messages.request(33, CONNECT, {"SOCKETS": 9})[20:]
    family = attribute(1, struct.pack("H", 33)) + attribute(7, attribute(1, attribute(2, u32(11))))

    assert request == message(33, 5, b"\1\1\0\0" + attribute(2, struct.pack("Q", 1 << 40)) + attribute(10, b"id\0"))
    assert sockets in [attribute(7 | nested, attribute(1 | nested, attribute(1, u32(9)))) for nested in (0, 0x8000)]
    assert messages.decode(message(33, 0, b"\4\1\0\0" + attribute(1, u32(5)))) == (LINK_DEAD, 5)
    assert messages.family_request().endswith(attribute(2, b"nbd\0"))
    assert messages.decode_family(message(16, 0, b"\1\2\0\0" + family)) == (33, 11)
    assert messages.error_code(request) is None
    assert messages.error_code(message(2, 0, struct.pack("i", -22) + request)) == 22


def test_a_unit_of_the_last_release(records, tmp_path):
    """Its command still starts the mapper, which then gives the unit the present name. The operator's lines stay."""
    commands = []
    services = Systemd(records, str(tmp_path / "root"), lambda command: commands.append(command[-1]) or "")
    services.start(replace(MAPPING, persistent=True))
    unit = Path(services.unit_paths(MAPPING.name)[0])
    present = unit.read_text() + "# edited\n"
    unit.write_text(present.replace(MAPPER, units.FORMER_MAPPER))
    commands.clear()

    units.migrate(services, MAPPING.name)
    units.migrate(services, MAPPING.name)

    assert (unit.read_text(), commands) == (present, ["daemon-reload"])
    command = [sys.executable, "-P", "-m", units.FORMER_MAPPER, "--help"]
    assert "Keeps a mapped volume connected" in subprocess.run(command, capture_output=True, text=True).stdout
