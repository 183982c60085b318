"""Mounts a cluster: checks the mount point and the cluster, and then forks a process that serves the directory.

``dog mount`` and ``sheepfs`` end when the directory can be used, or with the reason why not.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from collections.abc import Sequence

from sheepdog.api import FrontEnd, OutsideContext, SheepdogError
from sheepdog.client.remote_volumes import ClusterVolumes, user_at
from sheepdog_cli.api import certificate_path, opener
from sheepdog_frontend_fuse import sheepdog_frontend
from sheepdog_frontend_fuse.commands.mounts import KIND, mounted_at, real_place, state, unmount

PROGRAM = "sheepfs"  # in the system log
MOUNTED = b"mounted"

logger = logging.getLogger(__name__)


class CannotMount(SheepdogError):
    """The message says why, and what to do."""


def mount(directory: str, address: str, options: str, *, foreground: bool, certificate: str | None = None) -> None:
    """Mounts the cluster. With ``foreground`` it returns only after the unmount.

    :param address: the sheep to connect to first.
    :param options: as ``-o`` takes them.
    :param certificate: as ``opener`` takes it.
    :raises CannotMount: nothing has changed.
    """
    place = real_place(directory)
    certificate = certificate_path(certificate)  # it is read again later, from another directory
    _make_way(place, directory)
    try:
        front_end = sheepdog_frontend(options)
        volumes = ClusterVolumes(address, user=user_at(place), connect=opener(certificate))
        volumes.check()
    except SheepdogError as error:
        raise CannotMount(str(error)) from error
    if foreground:
        logging.basicConfig(format="%(message)s", level=logging.INFO)
        _serve(front_end, place, volumes, -1, certificate)
        return
    told, tell = os.pipe()
    if os.fork():
        os.close(tell)
        with open(told, "rb") as answer:
            if answer.read() != MOUNTED:
                raise CannotMount("")  # the child process has printed the reason
        return
    os.close(told)
    os.setsid()
    code = 1
    try:
        _serve(front_end, place, volumes, tell, certificate)
        code = 0
    except CannotMount as error:
        sys.stderr.write(f"{error}\n")
        sys.stderr.flush()
    finally:
        os._exit(code)  # the child must not run the parent's exit handlers


def _make_way(place: str, directory: str) -> None:
    """Checks that the mount point is a directory without a live Sheepdog mount, and removes a dead mount."""
    if mounted_at(place) == KIND:
        how = state(place)
        if how != "dead":
            silent = "; it does not answer" if how == "silent" else ""
            raise CannotMount(f"{directory} has a cluster mounted already{silent} (dog umount {directory})")
        reason = unmount(place, lazy=True)
        if reason:
            raise CannotMount(f"{directory} has a dead mount that cannot be removed: {reason}")
    if not os.path.isdir(place):
        what = "is not a directory" if os.path.lexists(place) else "does not exist"
        raise CannotMount(f"{directory} {what}; the mount point must be an empty directory")


def _serve(front_end: FrontEnd, place: str, volumes: ClusterVolumes, tell: int, certificate: str | None) -> None:
    """:raises CannotMount: it was never mounted."""

    def report(words: Sequence[str]) -> bytes:
        command = [sys.executable, "-m", "sheepdog_cli.dog", *words, "-a", volumes.address]
        if certificate is not None:
            command += ["--certificate", certificate]
        done = subprocess.run(command, capture_output=True, stdin=subprocess.DEVNULL, check=False)
        return done.stdout or done.stderr

    def started() -> None:
        if tell >= 0:
            _leave_terminal()
            os.write(tell, MOUNTED)
            os.close(tell)
        logger.info("%s shows the cluster of %s", place, volumes.address)

    try:
        front_end.serve_outside(OutsideContext(place, volumes, report, started))
    except SheepdogError as error:
        raise CannotMount(str(error)) from error


def _leave_terminal() -> None:
    """Detaches from the terminal and the working directory, and sends messages to the system log."""
    from logging.handlers import SysLogHandler

    if os.path.exists("/dev/log"):
        handler = SysLogHandler("/dev/log", SysLogHandler.LOG_DAEMON)
        handler.ident = f"{PROGRAM}[{os.getpid()}]: "
        logging.getLogger().addHandler(handler)
        logging.getLogger().setLevel(logging.INFO)
    else:
        logging.getLogger().addHandler(logging.NullHandler())
    os.chdir("/")
    nowhere = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(nowhere, stream)
    os.close(nowhere)
