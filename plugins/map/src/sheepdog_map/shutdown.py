"""``python -m sheepdog_map.shutdown`` releases this host's devices before its sheep stops for a shutdown.

A mapper that is a service releases its own device. The others, such as those of the CSI driver, have no place in the
order of the units, and containers may keep their file systems mounted until the very end. So the unit of the sheep runs
this program when it stops. It writes out what is cached, and then disconnects the devices, so that later I/O fails
instead of waiting for a sheep that is gone.

A sheep that is already stopped runs nothing at a shutdown. So at any other stop, the program leaves a transient unit
behind, which runs it again when the host goes down.
"""

from __future__ import annotations

import argparse
import logging
import shlex
import sys
import time
from collections.abc import Callable, Sequence

from sheepdog.errors import SheepdogError
from sheepdog_map import usage
from sheepdog_map.kernel import Device, Kernel
from sheepdog_map.launchers import Systemd, host_is_stopping
from sheepdog_map.netlink import NetlinkKernel
from sheepdog_map.process import run_until
from sheepdog_map.records import Records

logger = logging.getLogger(__name__)

STEP_S = 35.0  # for each of two steps; systemd gives the program 90 s
UNIT = "release-sheepdog-devices.service"  # not sheepdog*, which are the names of sheep


def _run(command: Sequence[str]) -> bool:
    return run_until(command, lambda: None, time.monotonic() + STEP_S)


def _without_service(services: Systemd, kernel: Kernel) -> list[Device]:
    records, devices = services.records, []
    for name in records.names():
        try:
            mapping = records.read(name)
            if not services.has_unit(mapping) and (device := kernel.find(mapping.backend)) is not None:
                devices.append(device)
        except SheepdogError as error:
            logger.warning("%s", error)
    return devices


def release_later(services: Systemd, kernel: Kernel) -> None:
    """Has systemd run this program at the next shutdown, even if no sheep runs then."""
    if not _without_service(services, kernel):
        return
    settings = [
        "Description=Release of Sheepdog's block devices at shutdown",
        "Before=sheepdog.service",  # a sheep that runs again goes first at shutdown, and its start may never end
        f"ExecStop={shlex.quote(sys.executable)} -P -m sheepdog_map.shutdown",
    ]
    # Its start waits for the stop of the sheep, of which this program is a part.
    command = ["systemd-run", "--no-block", "--collect", "--remain-after-exit", f"--unit={UNIT}"]
    complaint = services.run([*command, *(f"--property={one}" for one in settings), "true"])
    if complaint and "already" not in complaint:  # an earlier stop has made the unit
        logger.warning("a shutdown will hang unless the sheep runs: %s", complaint)


def release(services: Systemd, kernel: Kernel, run: Callable[[Sequence[str]], bool] = _run) -> None:
    """Disconnects the devices whose mappers are not services. A problem with one does not stop the others."""
    devices = _without_service(services, kernel)
    if places := [place for device in devices for place in reversed(usage.mount_points(device.path))]:
        # A confined unit has its own mount namespace even for a privileged command, and no unmount propagates from it.
        run(["umount", "--namespace=1", "--", *places])
    if devices and not run(["sync"]):
        logger.warning("the cached writes were not all stored within %.0f s", STEP_S)
    for device in devices:
        logger.info("disconnecting %s", device.path)
        try:
            kernel.disconnect(device)
        except SheepdogError as error:
            logger.warning("%s", error)


def main(words: Sequence[str] | None = None) -> int:
    """Runs the program, and returns its exit code."""
    parser = argparse.ArgumentParser(description="Flushes and disconnects mapped devices while the host shuts down.")
    parser.add_argument("--now", action="store_true", help="do not ask systemd whether the host shuts down")
    arguments = parser.parse_args(words)
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    if arguments.now or host_is_stopping():  # devices survive a mere restart of the sheep
        release(Systemd(Records()), NetlinkKernel())
    else:
        release_later(Systemd(Records()), NetlinkKernel())
    return 0


if __name__ == "__main__":
    sys.exit(main())
