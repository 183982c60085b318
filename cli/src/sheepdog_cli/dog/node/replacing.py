"""The steps of ``dog node md replace`` and ``grow``.

Each step of a replacement first asks the node what is left to do, so the same command continues after an interruption.
"""

from __future__ import annotations

import os
import sys
import time

from sheepdog.daemon.data.storage.disk_classes import KINDS
from sheepdog.errors import ConfigError
from sheepdog.model.capacity import FULL
from sheepdog.model.drives import hardware_of
from sheepdog.toolkit import textfiles
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import ONLY_THIS_NODE
from sheepdog_cli import devices
from sheepdog_cli.devices import Device
from sheepdog_cli.dog import management
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.node import plugging
from sheepdog_cli.dog.node.health import getting
from sheepdog_cli.dog.node.hosts import POLL_S, Obstacles, await_drain
from sheepdog_cli.dog.node.plugging import Report, describe_disk, disk_path, mounted_at, report_of
from sheepdog_cli.dog.output import Progress, confirm_banner
from sheepdog_cli.dog.session import Session, advise, complain, fail, misuse
from sheepdog_cli.places import local_config
from sheepdog_cli.sheep.setup.addresses import is_own
from sheepdog_cli.sheep.setup.files import quoted
from sheepdog_cli.sizes import format_size

SAME_SIZE = 0.01  # a disk that differs by less keeps the node's weight, which 'dog cluster balance' may have corrected
QUIET_POLLS = 3  # a node begins its recovery shortly after the request that causes it


def replace(
    session: Session, old_text: str, new_text: str, class_variant: bytes, force: bool, erase: bool, give_up: bool
) -> None:
    """The node uses the new disk and has filled it. It has forgotten the old one, which is no longer mounted.

    :param give_up: even if the old disk is dead or absent, and may have the only copy of data.
    :raises Quit: a step has failed.
    """
    report = report_of(session)
    if not report:
        fail("This sheep cannot replace disks; use 'dog node md plug' and 'dog node md unplug'")
    given = disk_path(session.host, new_text).rstrip("/")
    if not given or "," in given:
        misuse(f"Please give one device or directory as the new disk, not '{new_text}'")
    new = mounted_at(given, session.host)
    if is_own(session.host) and devices.are_twins(old_text, given):
        fail(f"Failed to plug the disk: {devices.copy_text(given, old_text)}")
    is_plugged = new in report["disks"]
    old = _old_disk(session, old_text, report, new if is_plugged else None)
    if old in report["failed"] and not give_up:
        plugging.check_loss(session, Op.MD_UNPLUG, [old])
    if not is_plugged:
        found = plugging.check(session, [given])
        new = found[given].mount_point if found else new
        if old in report["disks"]:
            _check_drain(report, old, found.get(given))
        plugging.confirm(list(found.values()), force, erase, f"{given} replaces {describe_disk(old, report)}.")
        named = report.get("disk_classes", {}).get(old, "")
        plugging.plug(session, [given], found, class_variant or ("" if named in KINDS else named).encode(), give_up)
    elif old != new and old in report["disks"] and not (force or erase):
        confirm_banner(f"{describe_disk(old, report)} will be emptied and unplugged.")
    if old != new:
        sizes = {path: its.size_bytes for path, its in (hardware_of(report) | hardware_of(report_of(session))).items()}
        _take_out(session, old, report["node"], give_up)
        if not sizes.get(old) or abs(sizes.get(new, 0) - sizes[old]) > SAME_SIZE * sizes[old]:
            _reweigh(session)
        _rename_in_configuration(session.host, old, new)
        if not plugging.release(session, [old]) and not is_own(session.host):
            plugging.advise_release(session.host, [old])
    _await_recovery(session, new)


def _old_disk(session: Session, text: str, report: Report, plugged: str | None) -> str:
    """:param plugged: the new disk, if an earlier run has plugged it. Its device may have the name of the old one."""
    found = plugging.disks_named(text, session.host, report)
    if others := [path for path in found if path != plugged]:
        return plugging.the_only(others, text, report)
    if plugged is None:
        known = "; ".join(describe_disk(path, report) for path in (*report["disks"], *report["failed"]))
        fail(
            f"{report['node']} has no disk {text}. Its disks are: {known or 'none'}. To add one, use 'dog node md plug'"
        )
    old = mounted_at(disk_path(session.host, text), session.host) if text.startswith(("/", ".")) else text
    if found or not (is_own(session.host) and devices.is_set_up(old)):
        sys.stdout.write(f"The node uses {plugged} already, and has no other disk {text}.\n")
        return plugged
    return old


def _check_drain(report: Report, old: str, new: Device | None) -> None:
    """A disk that works is emptied first, which needs a store that can do so, and room."""
    advice = f"To let the other nodes supply its objects, run 'dog node md unplug {old}' and 'dog node md plug'"
    if not report.get("drains_disks"):
        fail(f"The release or the store of {report['node']} cannot empty a disk that works. {advice}")
    used = sum(size - free for size, free in report["disks"].values())
    room = sum(size for path, (size, _) in report["disks"].items() if path != old)
    if new is not None and used > FULL * (room + new.size_bytes):
        fail(
            f"{new} is too small: the node stores {format_size(used)}, and its disks may be {FULL * 100:.0f} % full. "
            "Nothing was changed"
        )


def _take_out(session: Session, old: str, node: str, give_up: bool) -> None:
    """Empties a disk that works, so that every object keeps its redundancy. It may fail meanwhile."""
    if old in report_of(session)["disks"]:
        sys.stdout.write(f"Moving the objects off {old}. If you interrupt this command, repeat it later.\n")
        sys.stdout.flush()
        cluster = management.cluster(session)
        with failing(f"empty {old}"):
            await_drain(cluster, [cluster.drain_disk(node, old)], old, quiet=False)
    report = report_of(session)
    if old in report["disks"]:
        fail(f"{old} was not emptied, and is still in use; 'dog cluster jobs --all' says why")
    if old in report["failed"]:
        plugging.change(session, Op.MD_UNPLUG, [old], give_up=give_up)


def _reweigh(session: Session) -> None:
    with getting("multi-disk"):
        session.call(Op.REWEIGHT, variant=ONLY_THIS_NODE)


def _rename_in_configuration(host: str, old: str, new: str) -> None:
    """A node that gets a new base directory knows only the disks of its configuration."""
    if not is_own(host) or (config := local_config()) is None:
        return
    try:
        text = textfiles.read_text(config)
        if quoted(old) in text and quoted(new) not in text:
            mode = os.stat(config).st_mode & 0o777
            textfiles.write_text(config, text.replace(quoted(old), quoted(new)), mode=mode)
    except (ConfigError, OSError) as error:
        complain(f"Put {new} in the place of {old} in {config}, which was not changed: {error}")


def _await_recovery(session: Session, new: str) -> None:
    """Returns when the node has nothing left to fetch, and says what the cluster's health is then."""
    sys.stdout.write(f"Filling {new}. Guests keep working, and this continues if you interrupt the command.\n")
    sys.stdout.flush()
    cluster, quiet_polls = management.cluster(session), 0
    with Progress(0, count=True) as progress, failing("follow the recovery, which continues"):
        obstacles = Obstacles(cluster, progress, "the recovery")
        while quiet_polls < QUIET_POLLS:
            time.sleep(POLL_S)
            report = report_of(session)
            recovery = report["recovery"]
            if new not in report["disks"]:
                fail(f"The new disk has failed: {report['failed'].get(new, 'it was unplugged')}")
            if recovery["disabled"]:
                fail("Recovery is disabled, so the new disk stays empty until: dog cluster recover enable")
            busy = recovery["active"] or recovery["unfinished"] or report.get("standby") or not report["serving"]
            quiet_polls = 0 if busy else quiet_polls + 1
            if busy and recovery["finished"] < recovery["total"]:
                progress.total = recovery["total"]
                progress.set(recovery["finished"])
            obstacles.tell()
        progress.set(progress.total)
        state = cluster.health().state
    sys.stdout.write(f"{report['node']} uses {describe_disk(new, report)}. The cluster is {state}.\n")
    if state != "healthy":
        advise("'dog cluster health' says why.")


def grow(session: Session) -> None:
    """The file systems that Sheepdog has made fill their devices, and the node takes the share of its new size.

    :raises Quit: a step has failed.
    """
    before = report_of(session).get("disks", {})
    if not before:
        fail("This sheep has no disks, or is too old for this command; try 'dog cluster reweight'")
    for path in before:
        if not is_own(session.host) or not devices.is_set_up(path):
            continue
        if os.geteuid() != 0:
            fail(f"Only root can grow the file system of {path}")
        try:
            devices.grow(path)
        except ConfigError as error:
            fail(f"Failed to grow {path}: {error}")
    _reweigh(session)
    for path, (size, _) in report_of(session)["disks"].items():
        former = before.get(path, (size,))[0]
        grown = f", and had {format_size(former)}" if size - former > SAME_SIZE * former else ""
        sys.stdout.write(f"{path} has {format_size(size)}{grown}.\n")
    if not is_own(session.host):
        advise(f"To grow the file systems that Sheepdog has made, run this command on {session.host}.")
