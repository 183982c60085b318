"""The two JSON files that describe the directories of a sheep.

``identity`` in the base directory contains the host's record and the list of its disks. It cannot tell that the base
directory itself is not mounted, so a sheep that has a configuration file also keeps a *host file* beside that file. The
host file says that the base directory has been in use, and which members to tell if it is not there.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any, TypeVar

from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.identity import HostRecord, Seen
from sheepdog.errors import ConfigError
from sheepdog.model.hosts import host_of
from sheepdog.toolkit.directories import (
    names_in,
    remove_path,
)
from sheepdog.toolkit.state_files import read_state_file

IDENTITY_FILE = "identity"
UNPLUGGED = "it was unplugged"

T = TypeVar("T", "DiskRecord", HostRecord, "HostFile")


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """What the base directory knows about one object disk.

    :param generation: the label of the disk has this one or the next; 0 while the disk has no label.
    :param mount: the mount point that the disk was under.
    :param plugged: ``dog node md plug`` added the disk, and the command line does not name it.
    :param out: why the disk is not used any more; empty while it is in use.
    :param valid_until: if not 0, the disk is *absent*: the node runs without it, and uses it again when it is back. Its
        shards have all writes up to this epoch.
    :param lacks_log: but it may lack some of them, unless ``absent_logs`` has kept those.
    """

    id: str = ""
    generation: int = 0
    mount: str = "/"
    plugged: bool = False
    out: str = ""
    valid_until: int = 0
    lacks_log: bool = False


@dataclass(frozen=True, slots=True)
class HostFile:
    """The base directory of a sheep, its address, and the addresses of other members, separated by blanks.

    :param peers: a few members, to which the sheep reports why it does not start.
    :param seen: many members, at which the cluster driver can search for the cluster.
    :param mounts: as ``DiskRecord.mount``, by the path of each disk.
    """

    base: str = ""
    address: str = ""
    peers: str = ""
    seen: str = ""
    mounts: dict[str, str] = field(default_factory=dict)

    @property
    def hosts(self) -> list[str]:
        """The IP addresses of all those members."""
        return sorted({host_of(address) for address in f"{self.peers} {self.seen}".split()})


def pack_identity(host: HostRecord, disks: Mapping[str, DiskRecord]) -> bytes:
    """The content of the identity file."""
    return json.dumps({"host": asdict(host), "disks": {path: asdict(disk) for path, disk in disks.items()}}).encode()


def read_identity(base: str) -> tuple[HostRecord, dict[str, DiskRecord]] | None:
    """The host's record and its disks by path; ``None`` if the base directory has no identity file.

    :raises ConfigError: the file cannot be read or is damaged.
    """
    path = os.path.join(base, IDENTITY_FILE)
    try:
        data = read_state_file(base, IDENTITY_FILE)
        if data is None:
            return None
        found = json.loads(data)
        seen = {address: Seen(int(one[0]), str(one[1])) for address, one in found["host"]["seen"].items()}
        disks = {name: _build(DiskRecord, disk) for name, disk in found["disks"].items()}
        return _build(HostRecord, found["host"] | {"seen": seen}), disks
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        raise ConfigError(
            f"{path} is damaged ({error}). Delete it and name all disks on the command line, also plugged ones"
        ) from error


def host_file_path(config: SheepConfig) -> str | None:
    """Where the host file is; ``None`` for a sheep without a configuration file."""
    return None if config.file is None else f"{config.file}.{config.port}.identity"


def forget_host_files(config_file: str) -> None:
    """Removes the host files, because a host that is set up again expects nothing of its directories."""
    directory, name = os.path.split(os.path.abspath(config_file))
    with suppress(OSError):  # a file that stays makes the node refuse its start, and name the remedy
        for one in names_in(directory, f"{glob.escape(name)}.*.identity"):
            remove_path(os.path.join(directory, one))


def read_host_file(config: SheepConfig) -> HostFile | None:
    """The host file, if there is a valid one and it describes the configured base directory."""
    path = host_file_path(config)
    if path is None:
        return None
    try:
        with open(path, "rb") as file:
            found = _build(HostFile, json.load(file))
    except (OSError, ValueError, TypeError):
        return None
    return found if found.base == config.base else None


def _build(kind: type[T], found: Any) -> T:  # Any: whatever JSON carries
    """Builds a record from JSON. Unknown keys are skipped, and missing ones get their defaults.

    :raises TypeError: a value has the wrong type.
    """
    defaults = kind()
    values = {row.name: found[row.name] for row in fields(kind) if row.name in found}
    for name, value in values.items():
        if not isinstance(value, type(getattr(defaults, name))):
            raise TypeError(f"{name} is {value!r}")
    return kind(**values)
