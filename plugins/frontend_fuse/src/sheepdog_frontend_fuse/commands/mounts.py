"""Inspects and removes mounts."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import threading

from sheepdog.api import mounts

KIND = "fuse.sheepfs"
ANSWER_S = 5.0  # a working mount answers within this time
UNMOUNT_S = 15.0


def real_place(directory: str) -> str:
    """The absolute path with its parents' links resolved. The directory is not accessed: it may be a hung mount."""
    above, name = os.path.split(os.path.abspath(directory))
    return os.path.join(os.path.realpath(above), name)


def mounted_at(place: str) -> str | None:
    """The type of the file system that is mounted there; of several mounts the last."""
    return dict(mounts()).get(place)


def state(place: str) -> str:
    """``alive``, ``dead`` if the process behind the mount has ended, or ``silent`` if it does not answer."""
    found = ["silent"]

    def probe() -> None:
        try:
            os.stat(place)
            found[0] = "alive"
        except OSError as error:
            found[0] = "dead" if error.errno in (errno.ENOTCONN, errno.ECONNABORTED) else "alive"

    probing = threading.Thread(target=probe, daemon=True)  # the stat may hang
    probing.start()
    probing.join(ANSWER_S)
    return found[0]


def unmount(place: str, *, lazy: bool) -> str:
    """Unmounts the directory. Returns the reason for a failure, or an empty string.

    :param lazy: detach at once. Open files keep working until they are closed.
    """
    program = shutil.which("fusermount3")
    if program is None:
        return "fusermount3 is missing; try: apt install fuse3"
    command = [program, "-u", *(["-z"] if lazy else []), "--", place]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=UNMOUNT_S, check=False)
    except subprocess.TimeoutExpired:
        return f"no response for {UNMOUNT_S:.0f} s" if lazy else unmount(place, lazy=True)
    return "" if not done.returncode else done.stderr.strip() or f"fusermount3 exited with code {done.returncode}"
