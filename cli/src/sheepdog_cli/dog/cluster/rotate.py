"""``dog cluster rotate``: a new authority, or a new secret of the cluster driver, while the cluster runs.

Every member takes a step before any takes the next. The new authority is kept in a file from the start, so the same
command continues an interrupted rotation. A new secret needs no such file: members accept every secret that they were
given until a rotation is complete.
"""

from __future__ import annotations

import base64
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

from typer import Option, Typer

from sheepdog.errors import ConfigError
from sheepdog.model.identity import authority_key
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.cluster.access_orders import NotDone, ask, statuses
from sheepdog_cli.dog.cluster.options import AuthorityFile
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail, misuse
from sheepdog_cli.places import AUTHORITY_NAME, beside_config
from sheepdog_cli.reach import opener

if TYPE_CHECKING:
    from sheepdog.toolkit.pki.authority import Authority

SECRET_BYTES = 32
NEXT = ".next"
AFTERWARDS = (
    "Earlier join tokens no longer work. On a host that was down, run 'sheep join --new-keys TOKEN'; 'sheep init "
    "--show-token' on a member prints TOKEN.\n"
)

app = Typer(name="rotate", help="Rotate a secret while the cluster runs.", context_settings=classic("aphT"))

Prepare = Annotated[
    bool, Option("--prepare", help="only make the sheep trust the new authority, so that clients can be renewed first")
]


@contextmanager
def _failing() -> Iterator[None]:
    try:
        yield
    except (NotDone, ConfigError) as error:
        fail(f"The rotation is not complete: {error}. The cluster keeps working; run the command again", EXIT_SYSTEM)
    except ImportError:
        fail("Issuing certificates requires the cryptography library; try: pip install sheepdog-transport-tls")


@app.command("authority")
def rotate_authority(session: Session, authority: AuthorityFile = None, prepare: Prepare = False) -> None:
    """Replace the certificate authority and the certificates of all sheep."""
    session.load_nodes()
    with _failing():
        _authority(session, authority or beside_config(AUTHORITY_NAME), prepare=prepare)


@app.command("secret")
def rotate_secret(session: Session, authority: AuthorityFile = None, prepare: Prepare = False) -> None:
    """Replace the secret of the Raft cluster driver."""
    session.load_nodes()
    if prepare or authority is not None:
        misuse("--prepare and --authority apply only to 'authority'")
    with _failing():
        _secret(session)


def _step(session: Session, what: str, step: str, **fields: Any) -> None:  # Any: CBOR values
    """Runs the step on every member, including those that join meanwhile."""
    done: set[str] = set()
    while waiting := [node for node in session.nodes if node.id.text not in done]:
        for node in waiting:
            ask(session, what, node, step=step, **fields)
            done.add(node.id.text)
        session.load_nodes()


def _secret(session: Session) -> None:
    for node, status in statuses(session).items():
        if not status["has_secret"]:
            fail(f"The cluster driver of {node.id.text} has no secret to rotate; only raft has one")
        if not status["mode"]:
            fail(f"{node.id.text} would get the secret unencrypted. Change the cluster to TLS first (docs/tls.md)")
    secret = base64.b64encode(secrets.token_bytes(SECRET_BYTES)).decode()
    for step in ("accept", "use", "retire"):
        _step(session, "secret", step, secret=secret)
    sys.stdout.write(f"All {len(session.nodes)} sheep use a new secret, and refuse the old one.\n{AFTERWARDS}")


def _authority(session: Session, path: str, *, prepare: bool) -> None:
    from sheepdog.toolkit.pki.authority import NAME_PREFIX
    from sheepdog_cli.sheep.setup.certificates import show_from_here_on

    found = statuses(session)
    for node, status in found.items():
        if not status["mode"] or not status["issuer"].startswith(NAME_PREFIX):
            fail(f"{node.id.text} does not require certificates from an authority that dog created (docs/tls.md)")
    new, old = _pending(path + NEXT, {status["issuer"] for status in found.values()})
    fields = {"secret": new.secret, "old": old}
    _step(session, "authority", "accept", **fields)
    if prepare:
        sys.stdout.write(
            "The sheep accept both authorities. Renew the file of each client and administrator with\n\n"
            f"    dog cluster certificate renew --authority {path}{NEXT} FILE\n\n"
            "and then run this command again without --prepare.\n"
        )
        return
    _step(session, "authority", "use", **fields)
    show_from_here_on(new, "dog cluster rotate")  # the open connections depend on the old authority
    session.close()
    session.connect = opener()
    _step(session, "authority", "retire", **fields)
    ask(session, "revoke", keys=[authority_key(name) for name in old])
    new.replaced = tuple(old)
    new.write(path)
    for name in (path + NEXT, path + NEXT + ".old"):
        os.unlink(name)
    sys.stdout.write(
        f"All {len(session.nodes)} sheep have certificates of {new.name}, which is in {path}. Certificates of the old "
        f"authority are refused: 'dog cluster certificate renew FILE' replaces one.\n{AFTERWARDS}"
    )


def _pending(path: str, issuers: set[str]) -> tuple[Authority, list[str]]:
    """The new authority and the names of the old ones: those of an earlier run, or else new ones, which are stored.

    :raises ConfigError: the files cannot be read or written.
    """
    from sheepdog.toolkit.pki.authority import Authority
    from sheepdog.toolkit.textfiles import read_text, write_text

    names = path + ".old"
    if may_exist(path) and may_exist(names):
        new = Authority.read(path)
        issuers = issuers | set(read_text(names).splitlines())
    else:
        new = Authority.new()
        new.write(path)
    old = sorted(issuers - {new.name})
    write_text(names, "".join(f"{name}\n" for name in old))
    return new, old
