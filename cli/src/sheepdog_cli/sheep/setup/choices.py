"""From options, questions and defaults to the settings of this host."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from sheepdog.client.connection import DEFAULT_PORT, format_address
from sheepdog.daemon.data.storage.disk_classes import DEVICES, class_of_disk, device_kind
from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model.disk_classes import ANY
from sheepdog_cli.devices import Device, is_device
from sheepdog_cli.disk_check import check_disks, is_in_dev
from sheepdog_cli.places import store_path
from sheepdog_cli.sheep.disk_classes import named_class
from sheepdog_cli.sheep.options import installed
from sheepdog_cli.sheep.setup.addresses import check_free, free_port, own_addresses, take_address, usual_address
from sheepdog_cli.sheep.setup.directories import check_creatable, check_no_member
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.questions import Questions
from sheepdog_cli.sizes import parse_decimal
from sheepdog_cli.typed_paths import absolute

NBD_HOST, NBD_PORT = "127.0.0.1", 10809
U32_MAX = (1 << 32) - 1
PROCESSES_HINT = """\
This host has several fast disks and enough cores. One node serves all its guests on one core. With --processes,
each disk gets a node, and the volumes are spread over them. That pays only if many busy guests fill that core,
because each request then costs two to four times the CPU time. It can be chosen only now.
"""


@dataclass(slots=True)
class Given:
    """The options of the command line; a missing one is not in ``values``.

    :param devices: those among the disks; ``choose`` finds them.
    """

    values: dict[str, str] = field(default_factory=dict)
    disks: list[str] = field(default_factory=list)
    flags: set[str] = field(default_factory=set)
    disk_classes: list[str] = field(default_factory=list)
    devices: list[Device] = field(default_factory=list)

    def number(self, name: str, least: int, most: int) -> int | None:
        """:raises ConfigError: it is given, and none."""
        text = self.values.get(name)
        number = parse_decimal(text, least, most) if text is not None else None
        if text is not None and number is None:
            raise ConfigError(f"invalid --{name} '{text}': a number from {least} to {most} is expected")
        return number

    def or_ask[T](self, name: str, questions: Questions, question: str, default: str, take: Callable[[str], T]) -> T:
        """What ``take`` makes of the option, or else of the answer to the question."""
        if name in self.values:
            return take(self.values[name])
        return questions.answer(question, default, take, f"--{name}")


def choose(given: Given, questions: Questions, towards: str | None = None) -> Settings:
    """The settings, still without ``cluster``. Whatever they name is free and can be used.

    :param towards: the address that this host uses when it talks to the cluster.
    :raises ConfigError: they cannot be had.
    """
    processes, gateway, witness = (flag in given.flags for flag in ("processes", "gateway", "witness"))
    if witness and (gateway or processes or given.disks or given.disk_classes or "nvme" in given.values):
        raise ConfigError("a witness only votes: omit --gateway, --disk, --disk-class, --processes and --nvme")
    if gateway and (processes or given.disks):
        raise ConfigError("a gateway stores no objects: omit --disk and --processes, or omit --gateway")
    if gateway and given.disk_classes:
        raise ConfigError("a gateway has no disks: omit --disk-class, or omit --gateway")
    if processes and (len(given.disks) < 2 or "directory" in given.values):
        raise ConfigError(
            "--processes is for a host with several disks: specify each with --disk, and omit --directory"
        )
    port = given.number("port", 1, 65535) or DEFAULT_PORT
    zone = given.number("zone", 0, U32_MAX)
    address = _address(given, questions, towards)
    ports = range(port, port + (len(given.disks) if processes else 1))
    for number in ports:
        check_free(address, number, "choose another --port, or stop that program")
    nvme = _nvme(given, address, ports)
    nbd = f"{NBD_HOST}:{free_port(NBD_HOST, NBD_PORT)}" if "nbd" in installed("frontend") else None
    if processes:
        first, *others = take_disks(given, given.disks, store_path())
        classes = take_classes(given, [first, *others])
        return Settings("", address, port, first, tuple(others), zone, nbd, processes=True, nvme=nvme, classes=classes)
    directory = given.or_ask("directory", questions, "Directory for the data", store_path(), _directory)
    if witness:
        return Settings("", address, port, directory, zone=zone, witness=True)
    further = take_disks(given, given.disks, directory)
    if not gateway and not given.disks and "directory" not in given.values:
        question = "Data disks, as blank devices or empty directories, separated by spaces (none)"
        further = questions.answer(question, "", lambda text: take_disks(given, text.split(), directory), "--disk")
    if processes_pay([_kind_of(disk, given.devices) for disk in further], os.cpu_count() or 1):
        sys.stdout.write(PROCESSES_HINT)
    classes = take_classes(given, further or [directory])
    return Settings("", address, port, directory, further, zone, nbd, gateway=gateway, nvme=nvme, classes=classes)


def processes_pay(kinds: Sequence[str], cores: int) -> bool:
    """Whether one core would limit disks of these kinds, and a node for each leaves half of the cores to the guests."""
    return len(kinds) > 1 and set(kinds) <= {"nvme", "ssd"} and cores >= 2 * len(kinds)


def _kind_of(disk: str, devices: Sequence[Device]) -> str:
    """Empty if it is unknown."""
    path = next((device.path for device in devices if device.mount_point == disk), None)
    if path is None:
        return class_of_disk(disk if os.path.isdir(disk) else os.path.dirname(disk), ())
    try:
        number = os.stat(path).st_rdev
        return device_kind(DEVICES / f"{os.major(number)}:{os.minor(number)}")
    except OSError:
        return ""


def check_raft_port(settings: Settings, port: int, way_out: str) -> None:
    """:raises ConfigError: another program has the port, or the host's own sheep would."""
    firsts = [settings.port, *([int(settings.nvme.rpartition(":")[2])] if settings.nvme else [])]
    if any(first <= port < first + len(settings.bases) for first in firsts):
        raise ConfigError(f"Raft and the sheep cannot both use the port {port}; {way_out}")
    check_free(settings.address, port, way_out)


def take_classes(given: Given, disks: Sequence[str]) -> tuple[str, ...]:
    """The values of ``disk-class`` in the configuration."""
    try:
        named = dict(map(named_class, given.disk_classes))
    except InvalidParameters as error:
        raise ConfigError(f"invalid --disk-class: {error}") from None
    mounted = {device.path: device.mount_point for device in given.devices}
    named = {mounted.get(os.path.realpath(place), place): name for place, name in named.items()}
    for place in named.keys() - {"/"}:
        if not any(f"{disk}/".startswith(f"{place}/") for disk in disks):
            raise ConfigError(f"--disk-class names {place}, but the disks are {', '.join(disks)}")
    return tuple(("" if place == "/" else f"{place}=") + (name or ANY) for place, name in named.items())


def _nvme(given: Given, address: str, ports: range) -> str | None:
    """Where the host serves NVMe. Each of its sheep, which have ``ports``, needs a port for that too."""
    first = given.number("nvme", 1, 65536 - len(ports))
    if first is None:
        return None
    if "nvme" not in installed("frontend"):
        raise ConfigError("--nvme needs the plugin sheepdog-frontend-nvme, which is not installed")
    for number in range(first, first + len(ports)):
        if number in ports:
            raise ConfigError(f"the sheep itself uses port {number}; choose another port for --nvme, usually 4420")
        check_free(address, number, "choose another port for --nvme, or stop that program")
    return format_address(address, first)


def _address(given: Given, questions: Questions, towards: str | None) -> str:
    if "address" in given.values:
        return take_address(given.values["address"])
    own = own_addresses()
    default = towards or usual_address(own)
    question = "Address of this host on the storage network"
    if default is None and not own:
        raise ConfigError("this host has only a loopback address; for a single-host trial, use --address 127.0.0.1")
    if len(own) > 1:
        question += f" ({', '.join(own)})"
    return questions.answer(question, default, take_address, "--address")


def _directory(text: str) -> str:
    """:raises ConfigError: it cannot be the directory of a sheep, or is that of one already."""
    path = take_path(text)
    if is_device(path):
        raise ConfigError(f"{path} is a device; name it with --disk")
    check_creatable(path)
    check_no_member(path)
    return path


def take_disks(given: Given, texts: Sequence[str], base: str, node: str = "") -> tuple[str, ...]:
    """The directories of the disks. For a device that is its mount point, and ``given`` gets the device.

    :param node: the address of the node, if an earlier run may have started it on these disks.
    :raises ConfigError: one cannot be used; a disk that is not mounted must not fill the one below.
    """
    disks = [os.path.realpath(path) if is_device(path) else path for path in map(take_path, texts)]
    for disk in disks:
        if disks.count(disk) > 1:
            raise ConfigError(f"the disk {disk} is named twice")
        if is_in_dev(disk):
            continue
        if os.path.lexists(disk) and not (os.path.isdir(disk) or is_device(disk)):
            raise ConfigError(f"the disk {disk} is neither a directory nor a block device; correct --disk")
        if not os.path.isdir(os.path.dirname(disk)):
            raise ConfigError(f"there is no directory {os.path.dirname(disk)} for the disk {disk}; is it mounted?")
    given.devices = list(check_disks([disk for disk in disks if not os.path.isdir(disk)], base, node).values())
    mounted = {device.path: device.mount_point for device in given.devices}
    return tuple(mounted.get(disk, disk) for disk in disks)


def take_path(text: str) -> str:
    """:raises ConfigError: a configuration cannot name it."""
    if not text or "," in (path := absolute(text)) or not path.isprintable():
        raise ConfigError(
            f"{text!r} cannot be the directory of a sheep: the name is empty, or contains a comma or a control "
            "character"
        )
    return path
