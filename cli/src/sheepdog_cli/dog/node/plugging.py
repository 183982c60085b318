"""Gives a node a disk and takes one away, with the work on the host of ``dog``: paths, devices and mounts."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NoReturn

from sheepdog.errors import ConfigError, TransportError
from sheepdog.model.drives import hardware_of
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import GivingUp
from sheepdog.wire.results import Result
from sheepdog_cli import devices
from sheepdog_cli.devices import Device
from sheepdog_cli.dog.node.health import getting, health
from sheepdog_cli.dog.output import confirm_banner
from sheepdog_cli.dog.session import Quit, Session, advise, complain, describe, fail, misuse
from sheepdog_cli.places import store_path
from sheepdog_cli.service_user import base_directory, give_to_service
from sheepdog_cli.sheep.setup.addresses import is_own
from sheepdog_cli.typed_paths import absolute

PURGED = "Caution! The directories to be plugged will be purged."
REASONS_BYTES = 4096  # of padding behind the paths, which is the room for the answer

Report = dict[str, Any]  # Any: CBOR values of a node's health


def disk_path(host: str, text: str) -> str:
    """The path as the node on that host understands it. A relative one ends the command if that is another host."""
    if not text or text.startswith("/"):
        return text
    if not is_own(host):
        misuse(f"Please give the absolute path of {text} on {host}")
    return absolute(text)


def mounted_at(path: str, host: str) -> str:
    """The directory of a device that Sheepdog has set up on this host. Any other path stays as it is."""
    return (is_own(host) and devices.directory_of(path, _base())) or path


def _base() -> str:
    return base_directory() or store_path()


def report_of(session: Session) -> Report:
    """The health of the contacted node. The command ends if that does not answer."""
    with getting("multi-disk"):
        return health(session) if session.knows_extensions() else {}


def disks_named(text: str, host: str, report: Report) -> list[str]:
    """The node's disks, failed ones too, that have this path, device or serial number."""
    disks, hardware = [*report.get("disks", ()), *report.get("failed", ())], hardware_of(report)
    serials = {path: {one.serial.casefold() for one in its.drives if one.serial} for path, its in hardware.items()}
    if found := [path for path, its in serials.items() if text.strip().casefold() in its]:
        return found
    path = disk_path(host, text) if is_own(host) else text
    if not path:
        return []
    device = os.path.realpath(path) if is_own(host) and devices.is_device(path) else path
    named = {path.rstrip("/") or "/", mounted_at(path, host)}
    for disk, its in hardware.items():
        if {path, device} & {its.device, *(one.device for one in its.drives)}:
            named.add(disk)
    return [disk for disk in disks if disk in named]


def named_disk(session: Session, text: str) -> str:
    """The directory of the contacted node's disk, given its path or a device that it is or was on."""
    path = disk_path(session.host, text)
    if path.startswith("/dev/") and (found := disks_named(path, session.host, report := report_of(session))):
        return the_only(found, text, report)
    return mounted_at(path, session.host).rstrip("/") or path


def describe_disk(path: str, report: Report) -> str:
    """The path with the hardware, as far as the node knows that."""
    hardware = hardware_of(report).get(path)
    return f"{path} ({hardware})" if hardware else path


def the_only(found: Sequence[str], text: str, report: Report) -> str:
    """The one disk that was found, or the command ends."""
    if len(found) > 1:
        fail(f"{text} can mean {' or '.join(describe_disk(one, report) for one in found)}; give the path of the disk")
    return found[0]


def check(session: Session, paths: Sequence[str]) -> dict[str, Device]:
    """The node runs, and can get the disks. Returns the devices among them. Nothing is changed.

    :raises Quit: it cannot.
    """
    from sheepdog_cli.disk_check import check_disks, is_in_dev

    if not is_own(session.host):
        if remote := list(filter(is_in_dev, paths)):
            fail(f"{remote[0]} is a device; run this command on {session.host}, which has it")
        return {}
    present = [path for path in paths if is_in_dev(path) or os.path.exists(path)]
    report = report_of(session) if present else {}
    if report.get("gateway") and any(map(devices.is_device, paths)):
        fail(f"Failed to plug the disk: {report['node']} is a gateway, which has no disks")
    try:
        return check_disks(present, _base(), report.get("node", ""))
    except ConfigError as error:
        fail(f"Failed to plug the disk: {error}")


def confirm(found: Sequence[Device], force: bool, erase: bool, *more: str) -> None:
    """Asks one question, unless the options answer it.

    :param more: further sentences before the question.
    :raises Quit: the operator declines.
    """
    blank = ", ".join(str(device) for device in found if device.blank)
    if blank and force and not erase:
        fail(f"{blank} would be formatted, which --force does not allow. Use --erase, or omit --force")
    for device in found:
        if device.warning:
            complain(f"Warning: {device.warning}")
    if not (force or erase):
        for device in (device for device in found if not device.blank):
            complain(f"Warning: {device} has been a disk of a Sheepdog node, and may still hold its objects.")
        confirm_banner(*more, *([f"{blank} will be formatted."] if blank else []), PURGED)


def check_loss(session: Session, opcode: int, paths: Sequence[str], *, give_up: bool = False) -> None:
    """Asks the node what MD_PLUG or MD_UNPLUG would lose. Nothing is changed.

    :param give_up: the operator has accepted a loss, and only gets a warning.
    :raises Quit: data may be lost.
    """
    if report_of(session).get("counts_losses"):  # release 1.5 would carry the request out
        result, reasons = _send(session, opcode, ",".join(paths), GivingUp.ASK.after(b""))
        if result == Result.HALT and give_up:
            complain(f"Warning: {'; '.join(reasons).rpartition('. ')[0]}")
        elif result == Result.HALT:
            _refuse(reasons)


def _refuse(reasons: Sequence[str]) -> NoReturn:
    fail(f"No disk was given up: {'; '.join(reasons)}. If that is impossible, --lose-data gives the data up")


def plug(session: Session, paths: Sequence[str], found: dict[str, Device], variant: bytes, give_up: bool) -> None:
    """Sets the devices up, and gives the node all disks. A device that it refuses does not stay mounted.

    :param variant: names the class.
    :param give_up: see ``change``.
    :raises Quit: the node has taken none.
    """
    new = [device.mount_point for device in found.values() if not devices.is_set_up(device.mount_point)]
    directories = [found[path].mount_point if path in found else path for path in paths]
    try:
        for device in found.values():
            devices.mount(device)
            devices.mount_at_boot(device)
            sys.stdout.write(f"{device} is mounted at {device.mount_point}, also after a boot.\n")
        for directory in directories if is_own(session.host) else ():
            with suppress(OSError):  # the node reports an unusable directory
                if set(os.listdir(directory)) <= {"lost+found"}:
                    give_to_service(directory)
        change(session, Op.MD_PLUG, directories, variant, give_up=give_up)
    except ConfigError as error:
        fail(f"Failed to plug the disk: {error}")
    finally:
        with suppress(Quit):  # a node that does not answer may have taken the disk
            release(session, new)


def _send(session: Session, opcode: int, disks: str, variant: bytes) -> tuple[int, list[str]]:
    try:
        room = REASONS_BYTES if session.knows_extensions() else 0
        response = session.call(opcode, body=os.fsencode(disks) + bytes(1 + room), variant=variant)
    except TransportError:
        fail("Failed to execute request")
    return response.result, [os.fsdecode(reason) for reason in bytes(response.body).split(b"\0") if reason]


def change(session: Session, opcode: int, paths: Sequence[str], variant: bytes = b"", *, give_up: bool) -> None:
    """Sends MD_PLUG or MD_UNPLUG.

    :param give_up: even if that loses data.
    :raises Quit: the node has changed none of the disks.
    """
    if give_up:
        check_loss(session, opcode, paths, give_up=True)
    result, reasons = _send(session, opcode, ",".join(paths), GivingUp.FORCE.after(variant) if give_up else variant)
    if result == Result.HALT and reasons:
        _refuse(reasons)
    if result == Result.SUCCESS:
        for reason in reasons:
            complain(f"Skipped: {reason}")
    elif reasons or result != Result.UNKNOWN:
        fail(f"Failed to execute request: {'; '.join(reasons) or describe(result)}")
    else:  # only the log of an original sheep has the reason
        fail("Failed to execute request, look for sheep.log for more information")


def release(session: Session, paths: Sequence[str]) -> list[str]:
    """Unmounts those of the disks that Sheepdog has mounted and that the node does not have, and returns them.

    :raises Quit: the node does not answer, or a disk stays mounted.
    """
    ours = list(filter(devices.is_our_mount_point, paths))
    if not (ours and is_own(session.host) and (report := report_of(session))):
        return []
    done = unmount([path for path in ours if path not in (*report["disks"], *report["failed"])], report["node"])
    sys.stdout.writelines(f"{device or path} is unmounted, also after a boot.\n" for path, device in done.items())
    return list(done)


def advise_release(host: str, paths: Sequence[str]) -> None:
    """Says how to unmount what only a command on the disk's host can, or only after its drain."""
    for path in filter(devices.is_our_mount_point, paths):
        advise(f"Once the node no longer uses it, unmount it for good on {host}: dog node md unplug {path}")


def unmount(paths: Sequence[str], node: str) -> dict[str, str]:
    """Unmounts those that Sheepdog has mounted on this host, unless another node uses them. Returns their devices.

    :param node: does not use them.
    :raises Quit: a disk stays mounted.
    """
    done = {}
    for path in filter(devices.is_set_up, paths):
        from sheepdog.daemon.data.storage.disk_users import node_using

        if os.geteuid() != 0:
            complain(f"{path} stays mounted and in fstab. To release it, run as root: dog node md unplug {path}")
        elif not node_using(path, node):
            try:
                done[path] = devices.release(path)
            except ConfigError as error:
                fail(f"The node does not use {path}, but {error}. To try again: dog node md unplug {path}")
    return done
