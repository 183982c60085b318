"""``sheep --workers``: several sheep that share the directories of one PATH.

The first has the base directory itself, so that its socket, its log and its vote are where those of a single sheep are.
Each other one has a subdirectory of it. On a disk, every worker has a subdirectory.

Each worker is a member with objects of its own. With another number of workers, some would be missing, or the disks
would count more than once, so the base directory records the number.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.identity import ACCEPT_FILE
from sheepdog.errors import ConfigError
from sheepdog.model.plural import plural
from sheepdog.toolkit import textfiles
from sheepdog_cli.places import worker_base, worker_disk
from sheepdog_cli.sheep.arguments import holds_store

COUNT_FILE = "workers"


def check_count(base: str, workers: int) -> None:
    """:raises ConfigError: the base directory has been used with another number of workers."""
    several = holds_store(worker_base(base, 1))
    if not several and not holds_store(base):
        return
    path = os.path.join(base, COUNT_FILE)
    if os.path.exists(path):
        text = textfiles.read_text(path).strip()
        if not (text.isascii() and text.isdecimal()):
            raise ConfigError(f"{path} is damaged; it must contain the number of workers")
        recorded = int(text)
    else:
        recorded = 1
        while os.path.isdir(worker_base(base, recorded)):
            recorded += 1
    if recorded != workers:
        raise ConfigError(
            f"{base} has the data of {plural(recorded, 'worker')}, not of {workers}; set workers = {recorded}. To "
            "change the number, drain and remove the host, and join it again"
        )


def prepare(config: SheepConfig) -> None:
    """The directories exist in which the workers make their own, and each worker has the operator's marker files.

    :raises ConfigError: as ``check_count``.
    """
    from sheepdog.daemon.storage.disk_survey import DROP_FILE
    from sheepdog.daemon.storage.storedir import create_directory

    check_count(config.base, config.workers)
    numbers = range(config.workers)
    for disk in config.disks:
        with suppress(ConfigError, OSError):  # each worker reports a disk that it cannot use
            create_directory(disk)
            if _copy_marker(disk, ACCEPT_FILE, [worker_disk(disk, number) for number in numbers]):
                Path(disk, ACCEPT_FILE).unlink()
    for name in (ACCEPT_FILE, DROP_FILE):
        with suppress(ConfigError, OSError):
            _copy_marker(config.base, name, [worker_base(config.base, number) for number in numbers[1:]])


def record_count(config: SheepConfig) -> None:
    """:raises ConfigError: the base directory, which exists, cannot be written."""
    path, text = os.path.join(config.base, COUNT_FILE), f"{config.workers}\n"
    if not os.path.exists(path) or textfiles.read_text(path) != text:
        textfiles.write_text(path, text)


def _copy_marker(directory: str, name: str, places: list[str]) -> bool:
    from sheepdog.daemon.storage.storedir import create_directory

    if not Path(directory, name).exists():
        return False
    for place in places:
        create_directory(place)
        Path(place, name).touch()
    return True
