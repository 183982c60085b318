"""Where the configuration of this host's sheep is, and where that sheep can be reached."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Any

from sheepdog.errors import ConfigError
from sheepdog.toolkit.options import split_options

if TYPE_CHECKING:
    from sheepdog_cli.configuration import Configuration

CONFIG_VARIABLE = "SHEEPDOG_CONFIG"
SYSTEM_CONFIG = "/etc/sheepdog/sheep.toml"
AUTHORITY_NAME = "authority.pem"
NODE_NAME = "node.pem"
NBD_SOCKET_NAME = "nbd.sock"
RUN_DIRECTORY = "/run/sheepdog"


def config_path() -> str:
    """The file that ``sheep init`` and ``sheep join`` write by default: root's for the host, others' for themselves."""
    named = os.environ.get(CONFIG_VARIABLE)
    return named or (SYSTEM_CONFIG if os.geteuid() == 0 else _own_config())


def beside_config(name: str) -> str:
    """The path of a file in the directory of that one."""
    return os.path.join(os.path.dirname(os.path.abspath(config_path())), name)


def nbd_socket(config: str) -> str:
    """The NBD socket of the sheep with this configuration: in /run for the host's own, otherwise beside the file."""
    directory, name = os.path.split(os.path.abspath(config))
    prefix = "" if name == "sheep.toml" else f"{os.path.splitext(name)[0]}-"
    return os.path.join(
        RUN_DIRECTORY if directory == os.path.dirname(SYSTEM_CONFIG) else directory, prefix + NBD_SOCKET_NAME
    )


def _own_config() -> str:
    return os.path.join(_home("XDG_CONFIG_HOME", ".config"), "sheepdog", "sheep.toml")


def store_path() -> str:
    """The store directory that they take by default."""
    return (
        "/var/lib/sheepdog" if os.geteuid() == 0 else os.path.join(_home("XDG_DATA_HOME", ".local/share"), "sheepdog")
    )


def _home(variable: str, beside: str) -> str:
    return os.environ.get(variable) or os.path.join(os.path.expanduser("~"), beside)


def host_address(text: str) -> str:
    """The address of a host name or literal. IPv4 is preferred, because sheep listen on that most often.

    :raises OSError: there is none.
    """
    try:
        found = socket.getaddrinfo(text, None, type=socket.SOCK_STREAM) if text else []
        return str(min(found, key=lambda entry: entry[0] != socket.AF_INET)[4][0])
    except ValueError as error:  # an empty text, or no valid name
        raise OSError from error


def local_sheep() -> tuple[str | None, int | None]:
    """Address and port of this host's sheep, as far as a configuration says; the user's own comes first.

    :raises ValueError: there is a configuration, and it is not understood.
    """
    _, settings = local_settings()
    host, port = settings.get("bindaddr"), settings.get("port")
    return host if isinstance(host, str) else None, port if type(port) is int else None


def local_certificate() -> tuple[str, str | None, str | None] | None:
    """The files of this host's sheep with its certificate, its key and the authority, if it has some.

    :raises ValueError: as ``local_sheep``.
    """
    directory, settings = local_settings()
    name, _, options = str(settings.get("transport", "")).partition(":")
    words = {part.key: part.value or "" for part in split_options(options)}
    if name.strip().lower() != "tls" or "cert" not in words:
        return None
    cert, key, ca = (os.path.join(directory, words[what]) if what in words else None for what in ("cert", "key", "ca"))
    return (cert, key, ca) if cert else None


def local_sockets() -> dict[int, str]:
    """The administration sockets of this host's sheep by their TCP ports, if local access is by socket.

    :raises ValueError: as ``local_sheep``.
    """
    file = local_configuration()
    port = file.values.get("port", 7000) if file else None
    if file is None or "transport" not in file.values or not file.bases or not isinstance(port, int):
        return {}
    from sheepdog.toolkit.access_file import SOCKET, read_access

    try:  # an ordinary user cannot read the base directory
        by_socket = file.local_access == SOCKET or read_access(file.bases[0]).local_access.startswith(SOCKET)
    except ConfigError as error:
        raise ValueError(str(error)) from None
    return {port + number: os.path.join(base, "sock") for number, base in enumerate(file.bases) if by_socket}


def local_config() -> str | None:
    """The path of the first configuration that can be read; the user's own comes first."""
    named = os.environ.get(CONFIG_VARIABLE)
    return next(
        (path for path in ((named,) if named else (_own_config(), SYSTEM_CONFIG)) if os.access(path, os.R_OK)), None
    )


def local_settings() -> tuple[str, dict[str, Any]]:  # Any: whatever a TOML file can hold
    """The directory of that configuration, and what it says; empty without one.

    :raises ValueError: as ``local_sheep``.
    """
    file = local_configuration()
    return ("", {}) if file is None else (file.directory, file.values)


def local_configuration() -> Configuration | None:
    """That configuration, if there is one.

    :raises ValueError: as ``local_sheep``.
    """
    path = local_config()
    if path is None:
        return None
    from sheepdog_cli.configuration import Unreadable, read_configuration  # only where there is something to read

    try:
        return read_configuration(path)
    except ConfigError as error:
        raise ValueError(f"{path}: {error}" if isinstance(error, Unreadable) else str(error)) from None
