"""A drive that was copied with dd has the UUID of its original, and is never taken for it."""

import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from tests.integration import loop_disk

from sheepdog.errors import ConfigError
from sheepdog.testing.processes.services import missing_service
from sheepdog_cli import devices, fstab


def attach(image, undo):
    device = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    undo.callback(subprocess.run, ["losetup", "--detach", device], check=True)
    return device


def test_a_copy_is_not_the_disk(tmp_path, monkeypatch):
    """It does not name the node's disk, and cannot be plugged. In the place of the original, it is that disk."""
    if (reason := loop_disk.why_not()) is not None:
        missing_service(reason)
    monkeypatch.setenv(fstab.VARIABLE, str(tmp_path / "fstab"))
    base, image = str(tmp_path / "base"), tmp_path / "old"
    image.touch()
    os.truncate(image, 16 << 20)
    with ExitStack() as undo:
        old = attach(image, undo)
        devices.mount(made := devices.examine(old, base))
        devices.unmount(made)
        new = attach(shutil.copy(image, tmp_path / "new"), undo)
        assert devices.are_twins(old, new) and not devices.are_twins(old, old)
        assert devices.directory_of(new, base) == made.mount_point
        devices.mount(devices.examine(old, base))
        undo.callback(devices.unmount, made)

        assert (devices.directory_of(old, base), devices.directory_of(new, base)) == (made.mount_point, None)
        with pytest.raises(ConfigError, match=f"{new} has the same file system UUID as {old}.*wipefs --all {new}"):
            devices.examine(new, base)
