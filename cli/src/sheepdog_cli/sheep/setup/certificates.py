"""The certificate of this host, and the authority of its cluster.

Every host of a cluster that ``sheep init`` made has the authority, as each has the secret of the cluster driver: so
each renews its own certificate, and the loss of no host matters. It travels with the token, as the 32 bytes of its key.
The key of a certificate never leaves its host.
"""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING

from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit import linux
from sheepdog.toolkit.directories import may_exist
from sheepdog.toolkit.textfiles import write_text
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME
from sheepdog_cli.reach import VARIABLE
from sheepdog_cli.service_user import give_to_service

if TYPE_CHECKING:
    from sheepdog.toolkit.pki.authority import Authority

TLS = "tls"
PRIVATE = 0o600
NAME_MAX = 64


def new_authority() -> Authority:
    """Of a new cluster."""
    from sheepdog.toolkit.pki.authority import Authority

    return Authority.new()


def of_token(secret: bytes) -> Authority:
    """The one that a token has.

    :raises ConfigError: it is damaged, or a library is missing here.
    """
    from sheepdog.plugins import require

    require("transport", TLS)
    from sheepdog.toolkit.pki.authority import Authority

    return Authority.of_secret(secret)


def check(config: str, authority: Authority | None) -> None:
    """:raises ConfigError: another authority than this one is beside the configuration."""
    ours = os.path.join(os.path.dirname(config), AUTHORITY_NAME)
    if may_exist(ours) and (authority is None or read(config).secret != authority.secret):
        raise ConfigError(
            f"{ours} is the certificate authority of another cluster; remove it if it is no longer needed"
        )


def store(config: str, authority: Authority, *, replace: bool = False) -> str:
    """Authority and certificate are beside the configuration; returns its ``transport``.

    :param replace: another authority that is there is overwritten.
    :raises ConfigError: they cannot be written, or belong to another cluster.
    """
    directory = os.path.dirname(config)
    ours, certificate = os.path.join(directory, AUTHORITY_NAME), os.path.join(directory, NODE_NAME)
    if replace or not may_exist(ours):
        authority.write(ours)
    else:
        check(config, authority)
    write_text(certificate, authority.issue(Identity(Role.NODE, socket.gethostname()[:NAME_MAX])), mode=PRIVATE)
    for path in (ours, certificate):
        give_to_service(path, if_in_its_directory=True)
    return f"{TLS}:cert={certificate},renew={ours}"


def read(config: str) -> Authority:
    """The one beside the configuration.

    :raises ConfigError: it is not there.
    """
    from sheepdog.toolkit.pki.authority import Authority

    return Authority.read(os.path.join(os.path.dirname(config), AUTHORITY_NAME))


def show_from_here_on(authority: Authority, name: str = "sheep join") -> None:
    """What this process asks of sheep, it asks as an administrator of that name. Nothing is written for that."""
    held = linux.memory_file("certificate")
    with open(held, "w", encoding="ascii", closefd=False) as file:
        file.write(authority.issue(Identity(Role.ADMINISTRATOR, name), days=1))
    os.environ[VARIABLE] = f"/proc/{os.getpid()}/fd/{held}"
