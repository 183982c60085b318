"""Compares the options of a repeated ``sheep init`` or ``sheep join`` with what its interrupted run has chosen."""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.client.connection import format_address
from sheepdog.toolkit.access_file import LOOPBACK, SOCKET
from sheepdog_cli.places import store_path
from sheepdog_cli.sheep.arguments import plugin_spec
from sheepdog_cli.sheep.setup import driver
from sheepdog_cli.sheep.setup.addresses import take_address
from sheepdog_cli.sheep.setup.choices import U32_MAX, Given, take_classes, take_disks, take_path
from sheepdog_cli.sheep.setup.files import Settings


def differences(given: Given, settings: Settings) -> Iterator[tuple[str, str]]:
    """Each option that says something else now, and what was chosen before. An option that is left out is the same.

    :raises ConfigError: an option is invalid.
    """
    values, disks = given.values, settings.bases if settings.processes else settings.disks
    if "address" in values and take_address(values["address"]) != settings.address:
        yield "address", f"the address {settings.address}"
    if given.number("port", 1, 65535) not in (None, settings.port):
        yield "port", f"the port {settings.port}"
    if given.number("zone", 0, U32_MAX) not in (None, settings.zone):
        yield "zone", "the default zone" if settings.zone is None else f"the zone {settings.zone}"
    if "directory" in values and take_path(values["directory"]) != settings.directory:
        yield "directory", f"the directory {settings.directory}"
    base = store_path() if settings.processes else settings.directory
    if given.disks and take_disks(given, given.disks, base, format_address(settings.address, settings.port)) != disks:
        yield "disk", f"the disks {', '.join(disks)}" if disks else "no separate disks"
    if not set(take_classes(given, disks or settings.bases)) <= set(settings.classes):
        yield "disk-class", f"the classes {', '.join(settings.classes)}" if settings.classes else "detected classes"
    if (port := given.number("nvme", 1, 65535)) and settings.nvme != format_address(settings.address, port):
        yield "nvme", f"NVMe at {settings.nvme}" if settings.nvme else "no NVMe"
    if values.get("nbd-group", settings.nbd_group) != settings.nbd_group:
        yield "nbd-group", f"the group {settings.nbd_group}" if settings.nbd_group else "no group"
    access = SOCKET if settings.sockets_only else LOOPBACK
    if values.get("local-access", access).strip().lower() != access:
        yield "local-access", f"local access by {access}"
    if "no-tls" in given.flags and settings.encrypts:
        yield "no-tls", "TLS"
    if "driver" in values and not _is_driver(plugin_spec("cluster", values["driver"]), settings):
        yield "driver", f"the driver {driver.shared(settings.cluster)}"
    role = "a gateway" if settings.gateway else "a witness" if settings.witness else "a node that stores objects"
    for flag in ("gateway", "witness", "processes"):
        if flag in given.flags and not getattr(settings, flag):
            yield flag, "a single process" if flag == "processes" else role


def _is_driver(spec: str, settings: Settings) -> bool:
    if driver.uses_raft(spec) and driver.uses_raft(settings.cluster):
        return driver.raft_port(spec) == driver.port_of(settings.cluster)
    return spec == settings.cluster
