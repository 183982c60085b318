"""``dog token``: creates, lists and revokes the tokens of the REST API."""

from __future__ import annotations

import sys
import time
from dataclasses import asdict
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import InvalidParameters
from sheepdog.model import labels, shares
from sheepdog.model.rates import parse_bandwidth, parse_iops, parse_seconds
from sheepdog.model.sizes import parse_size
from sheepdog.model.tokens import Token
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import minute_text, print_json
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
        str | None, Option(metavar="size", help="limit the sizes of its volumes, snapshots and trash together")
    ] = None,
    max_iops: Annotated[
        str, Option(metavar="number", help="give its new volumes this limit of requests per second, as a ceiling")
    ] = "",
    max_bandwidth: Annotated[
        str, Option(metavar="size", help="give its new volumes this limit of bytes per second, as a ceiling")
    ] = "",
    redundancy: Annotated[
        list[str] | None, Option(metavar="copies", help="allow only this redundancy, such as 3 or 4:2; may be repeated")
    ] = None,
    disk_class: Annotated[
        list[str] | None, Option("--class", metavar="class", help="allow only this disk class; may be repeated")
    ] = None,
    expires: Annotated[str, Option(metavar="time", help="let it expire after a time such as 12h or 90d")] = "",
    share: Annotated[
        list[str] | None,
        Option(metavar="key=number", help="limit its volumes, snapshots, jobs, ids, rows or bytes; may be repeated"),
    ] = None,
) -> None:
    """Create a token for the REST API, and print it."""
    if role.lower() not in ROLES:
        misuse(f"Invalid role '{role}': use {' or '.join(ROLES)}")
    quota_bytes = None if quota is None else volume_size(quota)
    if quota is not None and quota_bytes is not None:
        check_meant(quota, quota_bytes)
    iops, bandwidth = parse_iops(max_iops or "0"), parse_bandwidth(max_bandwidth or "0")
    if iops is None:
        misuse(f"Invalid --max-iops '{max_iops}': use a number such as 500 or 20k")
    if bandwidth is None:
        misuse(f"Invalid --max-bandwidth '{max_bandwidth}': use a size per second such as 50M")
    lifetime_s = parse_seconds(expires) if expires.strip()[-1:].isalpha() else None
    if expires and not lifetime_s:
        misuse(f"Invalid --expires '{expires}': use a time with its unit, such as 12h or 90d")
    try:
        token = cluster(session).create_token(
            name, role="client" if role.lower() == "client" else "administrator", prefix=api_name(prefix),
            labels=wanted(label), quota_bytes=quota_bytes, iops_max=iops, bandwidth_max=bandwidth,
            redundancies=_split(redundancy), disk_classes=_split(disk_class), lifetime_s=lifetime_s,
            share=dict(map(_share, _split(share))),
        )  # fmt: skip
    except InvalidParameters as error:
        misuse(str(error))
    sys.stdout.write(f"{token}\n")
    advise("Store the token now: the cluster cannot show it again.")


def _split(values: list[str] | None) -> list[str]:
    return [word for value in values or () for word in value.split(",")]


def _share(text: str) -> tuple[str, int]:
    key, _, value = (part.strip().lower() for part in text.partition("="))
    limit = (parse_size if key == shares.BYTES else parse_iops)(value) if value[:1].isdigit() else None
    if key not in shares.DEFAULTS or limit is None:
        misuse(f"Invalid --share '{text}': use KEY=NUMBER, such as volumes=20k, with {', '.join(shares.DEFAULTS)}")
    return key, limit


def _terms(token: Token) -> str:
    """The further restrictions of a token, for the end of its line."""
    words = [f"at most {token.iops_max} requests/s"] * bool(token.iops_max)
    words += [f"at most {format_size(token.bandwidth_max)}/s"] * bool(token.bandwidth_max)
    words += [f"redundancy {' or '.join(token.redundancies)}"] * bool(token.redundancies)
    words += [f"class {' or '.join(token.disk_classes)}"] * bool(token.disk_classes)
    words += [f"at most {limit} {shares.WORDS[key]}" for key, limit in token.share.items()]
    if token.expires is not None:
        words.append(f"{'expired' if token.is_expired(time.time()) else 'expires'} {minute_text(token.expires)}")
    return f" ({', '.join(words)})" if words else ""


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
        created = minute_text(token.created)
        quota = "-" if token.quota_bytes is None else format_size(token.quota_bytes)
        volumes = f"{name_text(name_bytes(token.prefix))}* {labels.shown(token.labels)}".rstrip() + _terms(token)
        sys.stdout.write(f"{token.name:{width}}  {token.role:13}  {created}  {quota:>7}  {volumes}\n")


@app.command("revoke")
def revoke(session: Session, name: Name) -> None:
    """Revoke a token of the REST API on all nodes."""
    cluster(session).revoke_token(name, missing_ok=False)
