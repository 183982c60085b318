"""``dog cluster certificate``: the authority of a cluster, and the certificates that sheep, dog and clients show.

No sheep is asked: this works on files, on any host that has the authority.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, Role
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_USAGE,
    Quit,
    Session,
    Usage,
    complain,
    fail,
    name_bytes,
)
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME, beside_config, local_certificate
from sheepdog_cli.sizes import parse_decimal

if TYPE_CHECKING:
    from sheepdog.toolkit.pki.authority import Authority

DAYS_MAX = 7300
_BLOCK = re.compile(r"-----BEGIN ([A-Z ]+)-----.*?-----END \1-----", re.DOTALL)

Files: TypeAlias = tuple[str, str | None, str | None]
"""Certificate, key and authority; one file has all that is None."""


def run(session: Session) -> None:
    verb = session.nested[0] if session.nested else "show"
    arguments = session.arguments
    try:
        if verb == "authority":
            _make_authority(arguments[0] if arguments else beside_config(AUTHORITY_NAME))
        elif verb == "split":
            _split(arguments)
        elif verb in ("show", "renew"):
            files: list[Files] = [(path, None, None) for path in arguments] or [_own()]
            if verb == "renew":
                authority, days = _authority(session), _days(session)
                for path, _, _ in files:
                    authority.renew(path, days)
            _show(session, files)
        else:
            _make(session, Role(verb), arguments)
    except ConfigError as error:
        fail(str(error))
    except ImportError:
        fail("Issuing certificates requires the cryptography library; try: pip install sheepdog-transport-tls")


def _own() -> Files:
    """Those of this host's sheep."""
    try:
        found = local_certificate()
    except ValueError as error:
        fail(f"Cannot read the configuration of this host's sheep: {error}")
    if found is None:
        complain("Specify a certificate file: this host has no sheep with a certificate.")
        raise Usage
    return found


def _make_authority(path: str) -> None:
    from sheepdog.toolkit.pki.authority import Authority

    _check_new(path)
    Authority.new().write(path)
    sys.stdout.write(
        f"{path} is the certificate authority of a new cluster. Keep it secret: it grants full control of the "
        "cluster.\n"
    )


def _make(session: Session, role: Role, arguments: Sequence[str]) -> None:
    from sheepdog.toolkit.pki.authority import DAYS
    from sheepdog.toolkit.textfiles import write_text

    path = arguments[0] if arguments else beside_config(NODE_NAME)
    volumes = frozenset(name_bytes(name) for name in arguments[1:])
    if bool(volumes) != (role is Role.CLIENT):
        complain("Specify the volumes that the client certificate may read and write.")
        raise Usage
    _check_new(path)
    name = session.options.get("name") or (socket.gethostname() if role is Role.NODE else _stem(path))
    hosts = [host.strip() for host in session.options.get("host", "").split(",") if host.strip()]
    text = _authority(session).issue(Identity(role, name, volumes), _days(session) or DAYS, hosts)
    write_text(path, text, mode=0o600)
    _show(session, [(path, None, None)])


def _split(arguments: Sequence[str]) -> None:
    """Writes the files under the names that QEMU's ``tls-creds-x509`` and libnbd look for."""
    from sheepdog.toolkit.pki.credentials import Credentials
    from sheepdog.toolkit.textfiles import read_text, write_text

    if len(arguments) != 2:
        complain("Specify the directory for the three files.")
        raise Usage
    path, directory = arguments
    Credentials(path)  # says what is wrong with the file
    blocks = [f"{found[0]}\n" for found in _BLOCK.finditer(read_text(path))]
    own, *authorities = (block for block in blocks if "BEGIN CERTIFICATE" in block)
    key = next(block for block in blocks if "PRIVATE KEY" in block)
    for name, text in (("ca-cert", "".join(authorities) or own), ("client-cert", own), ("client-key", key)):
        write_text(os.path.join(directory, f"{name}.pem"), text, mode=0o600 if text is key else 0o644)
    sys.stdout.write(f"-object tls-creds-x509,id=tls0,endpoint=client,dir={os.path.abspath(directory)}\n")


def _stem(path: str) -> str:
    return os.path.splitext(os.path.basename(path))[0]


def _check_new(path: str) -> None:
    if os.path.exists(path):
        fail(f"{path} exists already and was not overwritten", EXIT_EXISTS)


def _authority(session: Session) -> Authority:
    from sheepdog.toolkit.pki.authority import Authority

    path = session.options.get("authority") or beside_config(AUTHORITY_NAME)
    if not os.path.exists(path):
        raise ConfigError(
            f"The certificate authority {path} does not exist. 'sheep init' and 'sheep join' install it. Use "
            "--authority FILE for another path, or 'dog cluster certificate authority' to create a new one"
        )
    return Authority.read(path)


def _days(session: Session) -> int | None:
    text = session.options.get("days")
    if text is None:
        return None
    days = parse_decimal(text, 1, DAYS_MAX)
    if days is None:
        fail(f"Invalid --days '{text}': a number from 1 to {DAYS_MAX} is expected", EXIT_USAGE)
    return days


def _show(session: Session, files: Sequence[Files]) -> None:
    from sheepdog.toolkit.pki.credentials import Credentials

    rows: list[dict[str, Any]] = []  # Any: as JSON has it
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
    if session.options.json:
        print_json(rows)
    else:
        for row in rows:
            of = f" of {', '.join(row['vdis'])}" if row["vdis"] else ""
            until = time.strftime("%Y-%m-%d", time.localtime(row["ends"]))
            sys.stdout.write(f"{row['file']}: {row['role']} {row['name']}{of}, valid until {until}\n")
    if len(rows) < len(files):
        raise Quit(EXIT_FAILURE)
