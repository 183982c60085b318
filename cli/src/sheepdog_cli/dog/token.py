"""``dog token``: creates, lists and revokes the tokens of the REST API."""

from __future__ import annotations

import sys
import time
from dataclasses import asdict
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import InvalidParameters
from sheepdog.model import labels
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, advise, misuse, name_bytes, name_text
from sheepdog_cli.dog.suggestions import one_of
from sheepdog_cli.dog.vdi.common import check_meant, volume_size
from sheepdog_cli.dog.vdi.selection import wanted
from sheepdog_cli.sizes import format_size

ROLES = ("administrator", "client")
Name = Annotated[str, Argument(metavar="<name>")]

app = Typer(name="token")


@app.command("create")
def create(
    session: Session,
    name: Name,
    role: Annotated[
        str,
        Option(
            metavar="role", help="administrator (default), or client, which may only read", autocompletion=one_of(ROLES)
        ),
    ] = ROLES[0],
    prefix: Annotated[str, Option(metavar="text", help="allow only the volumes whose names begin with this")] = "",
    label: Annotated[
        list[str] | None, Option(metavar="key=value", help="allow only the volumes with this label; may be repeated")
    ] = None,
    quota: Annotated[
        str | None, Option(metavar="size", help="limit the sizes of those volumes and their snapshots together")
    ] = None,
) -> None:
    """Create a token for the REST API, and print it."""
    if role.lower() not in ROLES:
        misuse(f"Invalid role '{role}': use {' or '.join(ROLES)}")
    quota_bytes = None if quota is None else volume_size(quota)
    if quota is not None and quota_bytes is not None:
        check_meant(quota, quota_bytes)
    try:
        token = cluster(session).create_token(
            name, role="client" if role.lower() == "client" else "administrator", prefix=api_name(prefix),
            labels=wanted(label), quota_bytes=quota_bytes,
        )  # fmt: skip
    except InvalidParameters as error:
        misuse(str(error))
    sys.stdout.write(f"{token}\n")
    advise("Store the token now: the cluster cannot show it again.")


@app.command("list")
def list_tokens(session: Session, as_json: Json = False) -> None:
    """List the tokens of the REST API."""
    tokens = cluster(session).list_tokens()
    if as_json:
        print_json(list(map(asdict, tokens)))
        return
    width = max([len("Name"), *(len(token.name) for token in tokens)])
    sys.stdout.write(f"{'Name':{width}}  {'Role':13}  {'Created':16}  {'Quota':>7}  Volumes\n")
    for token in tokens:
        created = time.strftime("%Y-%m-%d %H:%M", time.localtime(token.created))
        quota = "-" if token.quota_bytes is None else format_size(token.quota_bytes)
        volumes = f"{name_text(name_bytes(token.prefix))}* {labels.shown(token.labels)}".rstrip()
        sys.stdout.write(f"{token.name:{width}}  {token.role:13}  {created}  {quota:>7}  {volumes}\n")


@app.command("revoke")
def revoke(session: Session, name: Name) -> None:
    """Revoke a token of the REST API on all nodes."""
    cluster(session).revoke_token(name, missing_ok=False)
