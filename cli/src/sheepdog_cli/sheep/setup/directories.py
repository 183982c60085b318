"""Checks the directories and devices of a new node before anything is written, and then prepares them.

A node erases its disks when it joins, so a disk must be empty. Only ``--erase`` deletes what is there.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import permutations

from sheepdog.daemon.data.storage.disk_labels import some_files
from sheepdog.daemon.data.storage.storedir import OWN_DIRECTORIES, contains
from sheepdog.errors import ConfigError
from sheepdog.model.inert import inert
from sheepdog.toolkit.directories import (
    is_directory,
    is_file,
    names_in,
    remove_path,
)
from sheepdog_cli import devices
from sheepdog_cli.devices import Device
from sheepdog_cli.disk_check import check_disks
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.questions import Questions

OWN_FILES = (
    "config", "node_config", "lock", "sock", "identity", "metadata", "settings", "features", "redundancy", "access",
    "manifest", "reserve", "volumes.known", "recovery.*", "scrub.state", "strip_log*", "journal_file*", "sheep.log",
    "audit.log",
)  # fmt: skip
"""What a node overwrites in its base directory, beside ``OWN_DIRECTORIES``."""


def check_creatable(path: str) -> None:
    """:raises ConfigError: this user cannot create the directory, or write to it."""
    existing = path
    while not os.path.lexists(existing):
        existing = os.path.dirname(existing)
    if not os.path.isdir(existing):
        raise ConfigError(f"cannot use {path}: {existing} is not a directory; choose another one")
    if not os.access(existing, os.W_OK | os.X_OK):
        raise ConfigError(f"cannot use {path}: {existing} is not writable; choose another directory, or run as root")


def check_no_member(base: str) -> None:
    """:raises ConfigError: a node of a cluster has used the directory."""
    try:
        epochs = names_in(f"{base}/epoch")
    except OSError as error:
        raise ConfigError(f"cannot use {error.filename}: {error.strerror}") from None
    if epochs:
        raise ConfigError(f"{base} contains the data of a former cluster member; choose another directory or remove it")


def claim(settings: Settings, config: str, found: Sequence[Device], questions: Questions, *, erase: bool) -> None:
    """The directories are fit for a new node, and the devices are mounted.

    :param found: the devices behind those disks that are not directories yet.
    :param erase: the operator allows to format the blank devices, and to delete the files on the disks.
    :raises ConfigError: they are not. Unless formatting or deleting itself has failed, nothing was changed.
    """
    named = settings.bases if settings.processes else settings.disks  # by --disk
    _check_apart(settings, config, named if erase else ())
    with ExitStack() as undo:
        try:
            for device in found:
                if not device.blank and devices.mount(device):  # only then can its files be seen
                    undo.callback(devices.unmount, device)
            _check_content(settings, named if erase else ())
            sys.stderr.writelines(f"Warning: {device.warning}\n" for device in found if device.warning)
            _confirm([device for device in found if device.blank and not erase], questions)
            undo.pop_all()
            for device in found:
                sys.stdout.write(f"{'Formatting and mounting' if device.blank else 'Using'} {device}.\n")
                sys.stdout.flush()
                devices.mount(device)
                devices.mount_at_boot(device)
            for path in named if erase else ():
                _erase(path)
            for base in filter(_is_abandoned, settings.bases):
                shutil.rmtree(f"{base}/raft", ignore_errors=True)  # it names the voters of that attempt
        except OSError as error:
            raise ConfigError(f"cannot use {error.filename}: {error.strerror}") from None


def _check_apart(settings: Settings, config: str, erased: Sequence[str]) -> None:
    stores = [*_stores(settings), *erased]
    for store in stores:
        for path in (*settings.bases, config):
            if contains(store, path) and not (store == path and store in erased and settings.processes):
                raise ConfigError(f"the disk {store} contains {path}, and a new node erases its disks; separate them")
    for one, other in permutations(settings.bases if settings.processes else settings.disks, 2):
        if contains(one, other):
            raise ConfigError(f"the disks {one} and {other} overlap; name each disk once")
    for path in (*settings.bases, *_stores(settings), os.path.dirname(config)):
        check_creatable(path)


def _stores(settings: Settings) -> Sequence[str]:
    """The directories that will hold objects."""
    if settings.gateway or settings.witness:
        return ()
    return settings.disks if settings.disks and not settings.processes else [f"{base}/obj" for base in settings.bases]


def _check_content(settings: Settings, erased: Sequence[str]) -> None:
    check_disks(erased, settings.directory)
    for base in (base for base in settings.bases if base not in erased):
        check_no_member(base)
        taken = [name for pattern in (*OWN_FILES, *OWN_DIRECTORIES) for name in names_in(base, pattern)]
        if taken and not _is_abandoned(base):
            raise ConfigError(
                f"{base} contains {inert(', '.join(taken[:3]))}, which a node would overwrite; choose a directory of "
                "its own for the node"
            )
    for store in (store for store in _stores(settings) if not any(contains(path, store) for path in erased)):
        if names := some_files(store, foreign=store not in settings.disks):
            option = "; or to delete them for good, add --erase" if settings.disks else ""
            raise ConfigError(
                f"the disk {store} contains files ({names}), and a new node erases its disks. Nothing was changed. "
                f"Move them away, or name an empty subdirectory with --disk{option}"
            )


def _is_abandoned(base: str) -> bool:
    """Whether a node has started in the directory, and has never been part of a cluster."""
    return is_file(f"{base}/lock") and is_directory(f"{base}/obj") and not names_in(f"{base}/epoch")


def _confirm(blank: Sequence[Device], questions: Questions) -> None:
    if not blank:
        return
    names = ", ".join(map(str, blank))
    if not questions.asks:
        raise ConfigError(f"{names} would be formatted. Nothing was changed. To allow that, add --erase")
    if questions.answer(f"Format {names}? (yes or no)", None, str.lower, "--erase") not in ("y", "yes"):
        raise ConfigError("nothing was changed")


def _erase(path: str) -> None:
    names = [name for name in names_in(path) if name != "lost+found"]
    if names:
        sys.stdout.write(f"Erasing {path}.\n")
        sys.stdout.flush()
    for name in names:
        remove_path(os.path.join(path, name))
