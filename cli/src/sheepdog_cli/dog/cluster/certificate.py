"""``dog cluster certificate``: the authority of a cluster, and the certificates that sheep, dog and clients present.

These commands contact no sheep. They work on files, on any host that has the authority.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option, Typer

from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.cluster.options import AuthorityFile
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_USAGE,
    Quit,
    complain,
    fail,
    misuse,
    name_bytes,
    reporting,
)
from sheepdog_cli.dog.vdi.options import VolumeNames
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME, beside_config, local_certificate
from sheepdog_cli.service_user import give_to_service
from sheepdog_cli.sizes import parse_decimal

if TYPE_CHECKING:
    from sheepdog.toolkit.pki.authority import Authority

DAYS_MAX = 7300
_BLOCK = re.compile(r"-----BEGIN ([A-Z ]+)-----.*?-----END \1-----", re.DOTALL)

type Files = tuple[str, str | None, str | None]
"""The paths of the certificate, key and authority. A part that is ``None`` is in the certificate's file."""

app = Typer(
    name="certificate",
    help="Issue, renew and show TLS certificates.",
    context_settings=classic("h", synopsis="[<file> [<vdiname> ...]]"),
)

File = Annotated[str, Argument(metavar="<file>")]
OptionalFile = Annotated[str | None, Argument(metavar="[file]")]
OptionalFiles = Annotated[list[str] | None, Argument(metavar="[file]")]
Days = Annotated[str | None, Option("--days", metavar="number", help="validity in days (default 365)")]
Owner = Annotated[
    str | None, Option("--name", metavar="text", help="name of the certificate's owner, as shown in logs")
]
Hosts = Annotated[
    str, Option("--host", metavar="names", help="comma-separated host names and addresses that NBD clients connect to")
]


@contextmanager
def _failing() -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        fail(str(error))
    except ImportError:
        fail("Issuing certificates requires the cryptography library; try: pip install sheepdog-transport-tls")


@app.callback(invoke_without_command=True)
@app.command("show")
@_failing()
def show(paths: OptionalFiles = None, as_json: Json = False) -> None:
    """Show the role, name and expiry of certificates."""
    _show(_files(paths), as_json=as_json)


@app.command("authority")
@_failing()
def create_authority(path: OptionalFile = None) -> None:
    """Create the certificate authority of a cluster."""
    from sheepdog.toolkit.pki.authority import Authority

    path = beside_config(AUTHORITY_NAME) if path is None else path
    _check_new(path)
    Authority.new().write(path)
    give_to_service(path, if_in_its_directory=True)
    print(
        f"{path} is the certificate authority of a new cluster. Keep it secret: it grants full control of the cluster."
    )


@app.command("node")
@_failing()
def issue_node(
    path: OptionalFile = None,
    authority: AuthorityFile = None,
    days: Days = None,
    name: Owner = None,
    hosts: Hosts = "",
    as_json: Json = False,
) -> None:
    """Issue a certificate for a sheep."""
    path = beside_config(NODE_NAME) if path is None else path
    identity = Identity(Role.NODE, name or socket.gethostname())
    _issue(path, identity, authority, days, hosts, as_json=as_json)


@app.command("administrator")
@_failing()
def issue_administrator(
    path: File,
    authority: AuthorityFile = None,
    days: Days = None,
    name: Owner = None,
    hosts: Hosts = "",
    as_json: Json = False,
) -> None:
    """Issue a certificate for dog."""
    _issue(path, Identity(Role.ADMINISTRATOR, name or _stem(path)), authority, days, hosts, as_json=as_json)


@app.command("client")
@_failing()
def issue_client(
    path: File,
    volumes: VolumeNames = None,
    authority: AuthorityFile = None,
    days: Days = None,
    name: Owner = None,
    hosts: Hosts = "",
    as_json: Json = False,
) -> None:
    """Issue a certificate that can read and write only the named volumes."""
    if not volumes:
        misuse("Specify the volumes that the client certificate may read and write.")
    identity = Identity(Role.CLIENT, name or _stem(path), frozenset(map(name_bytes, volumes)))
    _issue(path, identity, authority, days, hosts, as_json=as_json)


@app.command("renew")
@_failing()
def renew(
    paths: OptionalFiles = None, authority: AuthorityFile = None, days: Days = None, as_json: Json = False
) -> None:
    """Reissue certificates with the same lifetime."""
    files = _files(paths)
    issuer, lifetime = _authority(authority), _days(days)
    for path, _, _ in files:
        issuer.renew(path, lifetime)
    _show(files, as_json=as_json)


def _files(paths: Sequence[str] | None) -> list[Files]:
    """The named certificates, or else that of this host."""
    if paths:
        return [(path, None, None) for path in paths]
    with reporting(ValueError, "Cannot read the configuration of this host's sheep"):
        found = local_certificate()
    if found is None:
        misuse("Specify a certificate file: this host has no sheep with a certificate.")
    return [found]


def _issue(
    path: str, identity: Identity, authority: str | None, days: str | None, hosts: str, *, as_json: bool
) -> None:
    from sheepdog.toolkit.pki.authority import DAYS
    from sheepdog.toolkit.textfiles import write_text

    _check_new(path)
    names = [host.strip() for host in hosts.split(",") if host.strip()]
    write_text(path, _authority(authority).issue(identity, _days(days) or DAYS, names), mode=0o600)
    give_to_service(path, if_in_its_directory=identity.role is not Role.NODE)
    _show([(path, None, None)], as_json=as_json)


@app.command("split")
@_failing()
def split(path: File, directory: Annotated[str | None, Argument(metavar="<directory>")] = None) -> None:
    """Write a certificate to a directory as the three files that QEMU expects.

    The files have the names that QEMU's ``tls-creds-x509`` and libnbd look for.
    """
    from sheepdog.toolkit.pki.credentials import Credentials
    from sheepdog.toolkit.textfiles import read_text, write_text

    if directory is None:
        misuse("Specify the directory for the three files.")
    Credentials(path)  # raises if the file is invalid
    blocks = [f"{found[0]}\n" for found in _BLOCK.finditer(read_text(path))]
    own, *authorities = (block for block in blocks if "BEGIN CERTIFICATE" in block)
    key = next(block for block in blocks if "PRIVATE KEY" in block)
    for name, text in (("ca-cert", "".join(authorities) or own), ("client-cert", own), ("client-key", key)):
        write_text(os.path.join(directory, f"{name}.pem"), text, mode=0o600 if text is key else 0o644)
    sys.stdout.write(f"-object tls-creds-x509,id=tls0,endpoint=client,dir={os.path.abspath(directory)}\n")


def _stem(path: str) -> str:
    return os.path.splitext(os.path.basename(path))[0]


def _check_new(path: str) -> None:
    if may_exist(path):
        fail(f"{path} exists already and was not overwritten", EXIT_EXISTS)


def _authority(given: str | None) -> Authority:
    from sheepdog.toolkit.pki.authority import Authority

    path = given or beside_config(AUTHORITY_NAME)
    if not may_exist(path):
        raise ConfigError(
            f"The certificate authority {path} does not exist. 'sheep init' and 'sheep join' install it. Use "
            "--authority FILE for another path, or 'dog cluster certificate authority' to create a new one"
        )
    return Authority.read(path)


def _days(text: str | None) -> int | None:
    if text is None:
        return None
    days = parse_decimal(text, 1, DAYS_MAX)
    if days is None:
        fail(f"Invalid --days '{text}': a number from 1 to {DAYS_MAX} is expected", EXIT_USAGE)
    return days


def _show(files: Sequence[Files], *, as_json: bool) -> None:
    from sheepdog.toolkit.pki.credentials import Credentials

    rows: list[dict[str, Any]] = []  # Any: JSON values
    for paths in files:
        try:
            found = Credentials(*paths)
        except ConfigError as error:
            complain(str(error))
            continue
        identity = found.identity
        volumes = [] if identity is None else [os.fsdecode(name) for name in sorted(identity.volumes)]
        rows.append(
            {
                "file": paths[0],
                "role": "none" if identity is None else identity.role.value,
                "name": "" if identity is None else identity.name,
                "vdis": volumes,
                "ends": int(found.ends_s),
            }
        )
    if as_json:
        print_json(rows)
    else:
        for row in rows:
            of = f" of {', '.join(row['vdis'])}" if row["vdis"] else ""
            until = time.strftime("%Y-%m-%d", time.localtime(row["ends"]))
            sys.stdout.write(f"{row['file']}: {row['role']} {row['name']}{of}, valid until {until}\n")
    if len(rows) < len(files):
        raise Quit(EXIT_FAILURE)
