"""What a mapping is, and the files in which this host records its mappings.

The directories belong to root alone. They are not below ``/etc/sheepdog`` and ``/run/sheepdog``, which the unprivileged
user of the sheep can write.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum

from sheepdog.client.api import write_text
from sheepdog.errors import SheepdogError

NAME_LENGTH_MAX = 100  # a unit name has at most 255 characters, and systemd spells each dash of a link with four
_DIGEST_LENGTH = 12
_NAME = re.compile(rf"[A-Za-z0-9_:][A-Za-z0-9_.:@-]{{0,{NAME_LENGTH_MAX - 1}}}")
_UNSAFE = re.compile(rb"^[.-]|[^A-Za-z0-9_.-]")


class MappingError(SheepdogError):
    """A volume cannot be mapped or unmapped. The message names the cause."""


class NotMapped(MappingError):
    """This host has no such mapping."""


class MappingConflict(MappingError):
    """Another mapping has the name, or the volume is already mapped in another way."""


class DeviceBusy(MappingError):
    """The device is in use."""


class VolumeGone(MappingError):
    """The cluster that the sheep belongs to does not have the mapped volume."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """How this host reaches the cluster. Addresses are ``host:port`` or ``unix:PATH``.

    :param sheep: the sheep that answers questions about volumes.
    :param nbd: the NBD addresses of that sheep, in the order in which they are tried. The kernel speaks no TLS.
    :param certificate: the absolute path of a certificate to present to ``sheep``; empty for none.
    :param service: the systemd unit of the sheep, which must stop after the mapper.
    """

    sheep: str
    nbd: tuple[str, ...]
    certificate: str = ""
    service: str = "sheepdog.service"


@dataclass(frozen=True, slots=True)
class VolumeId:
    """Identifies a volume or snapshot through renames. No other one ever has the same id."""

    cluster: str
    volume: str
    snapshot: bool = False


@dataclass(frozen=True, slots=True)
class Mapping:
    """What the operator asked for.

    :param name: the name of the link, the unit and the files; see ``is_valid_name``.
    :param token: a random text that tells the device from one that an earlier mapping left in use.
    :param timeout_s: how long I/O waits for a connection before it fails; ``None`` for no limit.
    """

    name: str
    volume: VolumeId
    endpoint: Endpoint
    token: str
    read_only: bool = False
    persistent: bool = False
    timeout_s: int | None = None

    @property
    def backend(self) -> str:
        """The kernel stores this text with the device, and refuses any change that names another one."""
        return f"sheepdog:{self.volume.cluster}:{self.volume.volume}:{self.token}"


class State(StrEnum):
    """The condition of a mapping."""

    CONNECTED = "connected"
    CONNECTING = "connecting"  # the sheep does not serve the volume at present
    MISSING = "missing"  # the cluster does not have the volume
    FAILED = "failed"  # the kernel refused
    STOPPED = "stopped"  # no mapper runs


@dataclass(frozen=True, slots=True)
class Status:
    """What a mapper reports.

    :param volume: the name that the volume had when the mapper last saw it, as ``name`` or ``name@snapshot``.
    :param reason: why the state is not ``CONNECTED``.
    :param pid: the mapper's process.
    """

    state: State
    volume: str = ""
    reason: str = ""
    pid: int = 0


def is_valid_name(name: str) -> bool:
    """Whether the name needs no quoting in a path, a unit name, a udev rule, fstab or a shell."""
    return _NAME.fullmatch(name) is not None


def default_name(volume: str, snapshot: str = "") -> str:
    """The name of the mapping of a volume or snapshot. Each unsafe byte is spelled ``:XX``."""
    parts = [volume, snapshot] if snapshot else [volume]
    name = "@".join(_UNSAFE.sub(lambda found: b":%02x" % found[0][0], os.fsencode(part)).decode() for part in parts)
    if len(name) <= NAME_LENGTH_MAX:
        return name
    return (
        f"{name[: NAME_LENGTH_MAX - _DIGEST_LENGTH - 1]}.{hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_LENGTH]}"
    )


@dataclass(frozen=True, slots=True)
class Records:
    """The files and links of this host's mappings.

    :param run: a directory that a boot empties.
    :param etc: the directory of the persistent mappings.
    :param links: the directory of the links to the devices.
    """

    run: str = "/run/sheepdog-map"
    etc: str = "/etc/sheepdog-map"
    links: str = "/dev/sheepdog"

    def link(self, name: str) -> str:
        return f"{self.links}/{name}"

    def lock_path(self, name: str) -> str:
        return f"{self.run}/{name}.lock"

    def log_path(self, name: str) -> str:
        return f"{self.run}/{name}.log"

    def names(self) -> list[str]:
        """The names of all mappings, sorted."""
        files: list[str] = []
        for directory in (self.run, self.etc):
            with suppress(FileNotFoundError):
                files += os.listdir(directory)
        return sorted({file[:-5] for file in files if file.endswith(".json") and is_valid_name(file[:-5])})

    def read(self, name: str) -> Mapping:
        """:raises NotMapped: there is no such mapping.
        :raises MappingError: its file is damaged.
        """
        for directory in (self.etc, self.run) if is_valid_name(name) else ():
            path = f"{directory}/{name}.json"
            try:
                with open(path, encoding="utf-8") as file:
                    fields = json.load(file)
                endpoint = fields["endpoint"]
                return Mapping(
                    name,
                    VolumeId(**fields["volume"]),
                    Endpoint(endpoint["sheep"], tuple(endpoint["nbd"]), endpoint["certificate"], endpoint["service"]),
                    fields["token"],
                    fields["read_only"],
                    directory == self.etc,
                    fields["timeout_s"],
                )
            except FileNotFoundError:
                continue
            except (OSError, ValueError, KeyError, TypeError) as error:
                raise MappingError(f"cannot read {path} ({error!r}); restore or remove the file") from error
        raise NotMapped(f"this host has no mapping named {name}")

    def write(self, mapping: Mapping) -> None:
        """Stores a new mapping, or makes one persistent.

        :raises ConfigError: the file cannot be written.
        """
        fields = {key: value for key, value in asdict(mapping).items() if key not in ("name", "persistent")}
        directory = self.etc if mapping.persistent else self.run
        write_text(f"{directory}/{mapping.name}.json", json.dumps(fields, indent=2) + "\n")

    def remove(self, name: str) -> None:
        """Removes all files of the mapping."""
        self.remove_link(name)
        for path in (
            *(f"{self.run}/{name}.{kind}" for kind in ("status", "log", "lock", "json")),
            f"{self.etc}/{name}.json",
        ):
            with suppress(FileNotFoundError):
                os.unlink(path)

    def status(self, name: str) -> Status | None:
        """The last report of the mapper, which may have died since."""
        try:
            with open(f"{self.run}/{name}.status", encoding="utf-8") as file:
                fields = json.load(file)
            return Status(State(fields["state"]), fields["volume"], fields["reason"], fields["pid"])
        except FileNotFoundError, ValueError, KeyError:
            return None

    def report(self, name: str, status: Status) -> None:
        """:raises ConfigError: the file cannot be written."""
        write_text(f"{self.run}/{name}.status", json.dumps(asdict(status)) + "\n")

    def make_link(self, name: str, device: str) -> None:
        """Points the link at the device, atomically."""
        os.makedirs(self.links, mode=0o755, exist_ok=True)
        new = f"{self.links}/.{name}"
        with suppress(FileNotFoundError):
            os.unlink(new)
        os.symlink(os.path.relpath(device, self.links), new)
        os.rename(new, self.link(name))

    def remove_link(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self.link(name))
