"""The two files of a host: its configuration, which all users may read, and the secret of its cluster."""

from __future__ import annotations

import json
from dataclasses import dataclass

from sheepdog.errors import ConfigError
from sheepdog.toolkit import textfiles
from sheepdog.toolkit.access_file import SOCKET
from sheepdog.toolkit.directories import may_exist
from sheepdog.toolkit.options import names_socket, split_options
from sheepdog_cli.configuration import Unreadable, read_configuration

SECRET_NAME = "secret"
RESUME_AFTER_S = 30  # after an outage, hosts that boot together are back within this time of each other
RECOVERY_DELAY_S = 600  # a server that reboots is back within this time
_UNFINISHED = "# Not finished; what goes on from here is: sheep "
_HEAD = "# Options of this host's sheep: a key is the long name of an option, 'sheep --help' lists them."


@dataclass(frozen=True, slots=True)
class Settings:
    """What the configuration says.

    :param cluster: as ``sheep --cluster`` takes it.
    :param address: where the sheep listens, and what it tells others.
    :param nbd: where it serves volumes, if it does.
    :param transport: how it talks to other hosts; plain if nothing is said.
    :param disks: where the objects are; in ``directory`` without any.
    :param processes: ``directory`` and each of ``disks`` have a sheep of their own.
    :param sockets_only: local access is by socket.
    :param gateway: the sheep stores no objects.
    :param nvme: where it serves NVMe over TCP, if it does.
    :param classes: the values of ``--disk-class``.
    :param witness: the sheep stores no objects, and votes.
    """

    cluster: str
    address: str
    port: int
    directory: str
    disks: tuple[str, ...] = ()
    zone: int | None = None
    nbd: str | None = None
    transport: str | None = None
    processes: bool = False
    sockets_only: bool = False
    gateway: bool = False
    nvme: str | None = None
    classes: tuple[str, ...] = ()
    witness: bool = False

    @property
    def bases(self) -> tuple[str, ...]:
        """The base directory of each sheep of the host."""
        return (self.directory, *self.disks) if self.processes else (self.directory,)

    @property
    def encrypts(self) -> bool:
        """It shows other hosts a certificate."""
        return (self.transport or "").partition(":")[0].strip().lower() == "tls"

    @property
    def nbd_socket(self) -> str:
        """The path of the NBD socket; empty if NBD is served by TCP or not at all."""
        return split_options(self.nbd)[0].text.removeprefix("unix:") if self.nbd and names_socket(self.nbd) else ""

    @property
    def nbd_group(self) -> str:
        """The group of that socket; empty for none."""
        return {part.key: part.value for part in split_options(self.nbd or "")}.get("group") or ""

    def text(self, unfinished: str = "") -> str:
        """The file.

        :param unfinished: the command that still works on this host, ``init`` or ``join``.
        """
        values = {
            "cluster": self.cluster,
            "bindaddr": self.address,
            "myaddr": self.address,
            "port": self.port,
            "zone": self.zone,
            "gateway": self.gateway or None,
            "witness": self.witness or None,
            "nbd": self.nbd,
            "nvme": self.nvme,
            "transport": self.transport,
            "local-access": SOCKET if self.sockets_only else None,
            "resume-after": RESUME_AFTER_S,
            "recovery-delay": RECOVERY_DELAY_S,
            "processes": self.processes or None,
            "directory": [self.directory, *self.disks] if self.processes else self.directory,
            "disks": None if self.processes else list(self.disks) or None,
            "disk-class": list(self.classes) or None,
        }
        lines = [_HEAD, *(setting_line(key, value) for key, value in values.items() if value is not None)]
        return marked("\n".join(lines) + "\n", unfinished)


def setting_line(key: str, value: object) -> str:
    """A line of the configuration."""
    return f"{key} = {quoted(value)}"


def quoted(value: object) -> str:
    """JSON writes such values as TOML does, but for one control character."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def read(path: str) -> tuple[Settings, str] | None:
    """The file's settings, and the command that is unfinished, if any. Returns ``None`` if there is no file.

    :raises ConfigError: it cannot be read, is invalid, or lacks a setting that 'sheep init' and 'sheep join' write.
    """
    if not may_exist(path):
        return None
    try:
        text, _, found = file = read_configuration(path)
    except Unreadable as error:
        raise ConfigError(f"cannot read {path}: {error}") from None
    except ConfigError as error:
        raise ConfigError(f"the configuration is invalid: {error}") from None
    if not found:
        raise ConfigError(f"cannot read {path}: it has no settings; restore it, or remove it to set this host up again")
    address, several = found.get("myaddr") or found.get("bindaddr"), isinstance(found.get("directory"), list)
    if not (address and file.bases):
        missing = "directory" if address else "bindaddr"
        raise ConfigError(f"{path} was not created by 'sheep init' or 'sheep join': it has no {missing}")
    settings = Settings(
        cluster=found.get("cluster", "local"),
        address=address,
        port=found.get("port", 7000),
        directory=file.bases[0],
        disks=file.bases[1:] if several else file.disks,
        zone=found.get("zone"),
        nbd=found["nbd"] if isinstance(found.get("nbd"), str) else None,  # people may write a list
        nvme=found["nvme"] if isinstance(found.get("nvme"), str) else None,
        transport=found.get("transport"),
        processes=several,
        sockets_only=file.local_access == SOCKET,
        gateway=found.get("gateway") is True,
        witness=found.get("witness") is True,
        classes=(named,) if isinstance(named := found.get("disk-class", ()), str) else tuple(named),
    )
    first = text.partition("\n")[0]
    return settings, first.removeprefix(_UNFINISHED) if first.startswith(_UNFINISHED) else ""


def marked(text: str, unfinished: str) -> str:
    """The text of a configuration, with the first line that names an unfinished command, or without it."""
    rest = text.partition("\n")[2] if text.startswith(_UNFINISHED) else text
    return f"{_UNFINISHED}{unfinished}\n{rest}" if unfinished else rest


def read_secret(path: str) -> str:
    """:raises ConfigError: it cannot be read."""
    return textfiles.read_secret(path, "the secret of the cluster")
