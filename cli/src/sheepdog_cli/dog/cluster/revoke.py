"""``dog cluster revoke``: the cluster refuses certificates from now on. Without arguments it lists them."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.identity import name_key
from sheepdog.model.settings import HOST_CERTIFICATES, REVOKED
from sheepdog_cli.dog.cluster.access_orders import NotDone, ask
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import settings
from sheepdog_cli.dog.options import Force, Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_MISSING, EXIT_SYSTEM, Quit, Session, complain, fail, reporting

app = Typer()


@app.command("revoke", context_settings=classic("afphT", synopsis="[<file> ...]"))
def revoke(
    session: Session,
    paths: Annotated[list[str] | None, Argument(metavar="[file]")] = None,
    force: Force = False,
    owner: Annotated[
        str | None,
        Option("--name", metavar="text", help="revoke all client and administrator certificates with this name"),
    ] = None,
    host: Annotated[
        str | None, Option(metavar="address", help="revoke the certificates of a retired, lost or stolen host")
    ] = None,
    as_json: Json = False,
) -> None:
    """Revoke certificates and close their connections."""
    session.load_nodes()
    try:
        keys = [_key_of(path) for path in paths or ()]
        keys += [] if owner is None else [name_key(owner)]
        keys += [] if host is None else _keys_of_host(session, host)
        if not keys:
            _show([name.decode("utf-8", "replace") for name in settings(session.call, REVOKED)], "", as_json=as_json)
            return
    except ConfigError as error:
        fail(f"Nothing was revoked: {error}")
    except SheepdogError as error:
        fail(f"Failed to read the settings of the cluster: {error}", EXIT_SYSTEM)
    _revoke(session, keys, of_host=host is not None, force=force, as_json=as_json)


def _key_of(path: str) -> str:
    """:raises ConfigError: there is no certificate in the file."""
    try:
        from sheepdog.toolkit.pki.authority import revocation_key
    except ImportError:
        fail("Reading certificates requires the cryptography library; try: pip install sheepdog-transport-tls")
    return revocation_key(path)


def _keys_of_host(session: Session, host: str) -> list[str]:
    """:raises RequestError: the settings cannot be read."""
    known = {name.decode(): text for name, (_, text) in settings(session.call, HOST_CERTIFICATES).items()}
    ours = [text for name, text in known.items() if host in (name, name.rpartition(":")[0].strip("[]"))]
    if not ours:
        fail(
            f"The cluster has no certificate on record for {host}; it has records for "
            f"{', '.join(known) or 'no sheep'}. 'dog cluster rotate authority' locks out every host that is not a "
            "member",
            EXIT_MISSING,
        )
    return list(dict.fromkeys(key for text in ours for key in text.splitlines()))


def _revoke(session: Session, keys: list[str], *, of_host: bool, force: bool, as_json: bool) -> None:
    answers, unknown = {}, []
    for node in session.nodes:
        try:
            answers[node.id.text] = ask(session, "status", node)
        except NotDone as error:
            unknown.append(error)
    with reporting(NotDone, "Failed to revoke", EXIT_SYSTEM):
        own = ask(session, "status")
        members = [name for name, status in answers.items() if status["key"] in keys]
        if own["key"] in keys:
            fail(
                f"That is the certificate of {session.address}; contact a sheep that uses another one. Nothing was "
                "revoked"
            )
        if members and not force:
            fail(f"{', '.join(members)} is a member and would stop. Use -f to revoke its certificate anyway")
        if not own["mode"]:
            fail(f"{session.address} accepts clients without a certificate (docs/tls.md). Nothing was revoked")
        ask(session, "revoke", keys=keys)
    _show(keys, "Revoked: ", as_json=as_json)
    if members or of_host:
        _advise(own["keeps_authority"], own["has_secret"])
    for problem in unknown:
        complain(f"Not every member has confirmed the revocation: {problem}")
    if unknown:
        raise Quit(EXIT_SYSTEM)


def _advise(keeps_authority: bool, has_secret: bool) -> None:
    """Advises which secrets to rotate. Hosts are set up alike, so the revoked host has those of the contacted one."""
    if keeps_authority:
        complain(
            "That host has the key of the authority, and can issue itself a new certificate. Unless its disks were "
            "wiped, run: dog cluster rotate authority"
        )
    if has_secret:
        complain("It has the secret of the cluster driver. Unless its disks were wiped, run: dog cluster rotate secret")


def _show(keys: list[str], prefix: str, *, as_json: bool) -> None:
    if as_json:
        print_json(keys)
    else:
        sys.stdout.writelines(f"{prefix}{key}\n" for key in keys)
