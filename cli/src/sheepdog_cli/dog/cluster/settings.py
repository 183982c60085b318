"""``dog cluster settings``: saves and restores what a backup lacks (docs/backup.md#tokens-attachments-and-schedules).

A restore only adds. Whatever the cluster has decided differently, such as a revocation or a detachment, stays.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, NamedTuple

from typer import Argument, Option, Typer

from sheepdog.client import admin
from sheepdog.client.management import Client
from sheepdog.errors import ConfigError, ProtocolError, SheepdogError, TransportError, VdiNotFound
from sheepdog.model.attachments import Attachments, TenantHosts
from sheepdog.model.plural import plural
from sheepdog.model.schedule import is_pattern, unpack_schedule
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import IDENTITY, SCHEDULE, TASK, TENANT_HOSTS, TOKEN, Change
from sheepdog.model.tokens import REVOKED_TEXT
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog_cli.dog.cluster import settings_file
from sheepdog_cli.dog.cluster.settings_file import SECTIONS, Saved
from sheepdog_cli.dog.management import change_settings, cluster, failing, settings
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import Progress, minute_text, print_json
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    Session,
    advise,
    as_text,
    fail,
    reporting,
)

KINDS = {TOKEN: "token", SCHEDULE: "snapshot schedule", TASK: "command schedule"}
RESTORED, PRESENT, DIFFERS, NO_VOLUME, FAILED = "restored", "present", "differs", "no-volume", "failed"
WORDS = {
    RESTORED: "restored",
    PRESENT: "is there already",
    DIFFERS: "not restored, because the cluster has changed or revoked it",
    NO_VOLUME: "not restored, because there is no such volume; restore the volume, and repeat the command",
    FAILED: "failed: ",
}
EXIT_CODES = {FAILED: EXIT_FAILURE, NO_VOLUME: EXIT_MISSING, DIFFERS: EXIT_EXISTS}  # the first that applies
PLACEHOLDER = "nqn.2014-08.invalid.sheepdog:restoring"
"""No host has this NQN. Attaching and detaching it leaves a volume to which no host can write."""

File = Annotated[str, Argument(metavar="<file>")]
Force = Annotated[
    bool, Option("-f", "--force", help="save over any file, or restore from one that every user can write to")
]

app = Typer(name="settings", help="Save or restore the tokens, attachments and schedules, which backups lack.")


class Outcome(NamedTuple):
    """What a restore does with one entry. ``result`` is a key of ``WORDS``."""

    kind: str
    name: str
    result: str
    reason: str = ""


@app.command("save")
def save(session: Session, path: File, force: Force = False, as_json: Json = False) -> None:
    """Write them to a file that only its owner can read."""
    with failing("read the settings"):
        attachments = cluster(session).list_attachments()  # an older sheep refuses this, and ``settings`` hides that
        texts = {subject: _texts(session, subject) for subject in SECTIONS}
        texts[TOKEN] = {name: text for name, text in texts[TOKEN].items() if text != REVOKED_TEXT}
        tenants = dict(_tenants(session, attachments))
        saved = Saved(f"{admin.cluster_info(session.call).ctime:x}", time.time(), texts, attachments, tenants)
    if os.path.isfile(path) and os.path.getsize(path) and not force and _cluster_of(path) != saved.cluster:
        fail(f"{path} exists, and is not from this cluster; name another file, or replace it with -f", EXIT_EXISTS)
    with reporting(ConfigError, "Failed to save the settings", EXIT_SYSTEM):
        settings_file.write(path, saved)
    counts = len(texts[TOKEN]), len(attachments), len(texts[SCHEDULE]) + len(texts[TASK])
    if as_json:
        print_json(dict(zip(("tokens", "attachments", "schedules"), counts, strict=True)))
        return
    tokens, volumes, schedules = map(plural, counts, ("token", "volume", "schedule"), strict=False)
    sys.stdout.write(f"Saved {tokens}, the attachments of {volumes}, and {schedules} in {as_text(path)}.\n")
    advise("Keep the file private: it has the hashes of the tokens, and a restore grants the access that it lists.")


def _texts(session: Session, subject: str) -> dict[str, str]:
    return {decode_name(name): text for name, (_, text) in settings(session.call, subject).items()}


def _tenants(session: Session, attachments: dict[str, Attachments]) -> Iterator[tuple[str, TenantHosts]]:
    """What tenants have attached, by volume.

    A volume is left to the operator if the operator has detached a tenant's host from it. A restore could record
    that only by attaching the host, which would let it write for a moment.
    """
    identities, records = _texts(session, IDENTITY), _texts(session, TENANT_HOSTS)
    for name, its in attachments.items():
        own = TenantHosts.unpack(records.get(identities.get(name, "")))
        if own != TenantHosts() and set(own.hosts) <= set(its.hosts):
            yield name, own


def _cluster_of(path: str) -> str | None:
    with suppress(ConfigError):
        return settings_file.read(path).cluster
    return None


@app.command("restore")
def restore(
    session: Session,
    path: File,
    force: Force = False,
    dry_run: Annotated[bool, Option("--dry-run", help="only show what would be restored")] = False,
    as_json: Json = False,
) -> int:
    """Add those of a file that the cluster lacks; exit code 3 if some differ, 5 if a volume is missing."""
    with reporting(ConfigError, "Nothing was restored", EXIT_SYSTEM):
        saved = settings_file.read(path)
    if not force and settings_file.is_open_to_all(path):
        fail(f"Every user can write to {path}, and could have added a token. Check it with --dry-run -f, then use -f")
    with failing("restore all settings (repeat the command to continue)"):
        outcomes = [*_restore_attachments(session, saved, dry_run=dry_run, quiet=as_json)]
        outcomes += _restore_texts(session, saved, dry_run=dry_run)
    results = Counter(outcome.result for outcome in outcomes)
    if as_json:
        print_json([outcome._asdict() for outcome in outcomes])
    else:
        words = WORDS | ({RESTORED: "would be restored"} if dry_run else {})
        for kind, name, result, reason in outcomes:
            sys.stdout.write(as_text(f"{kind} {name}: {words[result]}{reason}") + "\n")
        when = f"that were saved on {minute_text(saved.time)}"
        sys.stdout.write(f"{results[RESTORED]} of {plural(len(outcomes), 'setting')} {when}: {words[RESTORED]}.\n")
    return next((code for result, code in EXIT_CODES.items() if results[result]), 0)


def _restore_attachments(session: Session, saved: Saved, *, dry_run: bool, quiet: bool) -> Iterator[Outcome]:
    """A refusal concerns only its volume, so the others are still restored."""
    with Progress(0 if quiet else len(saved.attachments), count=True) as progress:
        for name in saved.attachments:
            try:
                yield Outcome("attachments", name, _attach(session, saved, name, dry_run=dry_run))
            except VdiNotFound:
                yield Outcome("attachments", name, NO_VOLUME)
            except TransportError, ProtocolError:
                raise
            except SheepdogError as error:
                yield Outcome("attachments", name, FAILED, str(error))
            progress.advance(1)


def _attach(session: Session, saved: Saved, name: str, *, dry_run: bool) -> str:
    """Restores the attachments of one volume, and returns a key of ``WORDS``.

    Existing attachments are made again, because an interrupted restore may have left their fencing incomplete. The
    cluster records an attachment as a tenant's if a client with a scope makes it. The client that makes the first
    attachment is recorded as having restricted the volume.
    """
    operator, tenant = cluster(session), Client(session.call, scope=Scope(names=frozenset({name})))
    volume, wanted = operator.get_volume(name), saved.attachments[name]
    lacks = volume.attachments in (None, Attachments((PLACEHOLDER,)))
    if not (lacks or _same_hosts(volume.attachments, wanted)):
        return DIFFERS
    if not dry_run:
        own = saved.tenants.get(name, TenantHosts()) if lacks else TenantHosts()
        first = tenant if own.restricted else operator
        makers = [tenant if host in own.hosts else operator for host in wanted.hosts]
        if not makers or makers[0] is not first:
            if lacks:
                first.attach(volume, PLACEHOLDER)
            first.detach(volume, PLACEHOLDER)
        for maker, host in zip(makers, wanted.hosts, strict=True):
            maker.attach(volume, host, shared=wanted.shared)
    return RESTORED if lacks else PRESENT


def _same_hosts(found: Attachments | None, wanted: Attachments) -> bool:
    return found is not None and (found.mode, set(found.hosts)) == (wanted.mode, set(wanted.hosts))


def _restore_texts(session: Session, saved: Saved, *, dry_run: bool) -> list[Outcome]:
    """Restores tokens and schedules. A schedule starts now, or it would catch up at once on half-restored volumes."""
    outcomes, changes, now = [], [], time.time()
    for subject, kind in KINDS.items():
        present = _texts(session, subject)
        for name, text in saved.texts[subject].items():
            if name in present:
                result = PRESENT if _meaning(subject, present[name]) == _meaning(subject, text) else DIFFERS
            elif subject == SCHEDULE and _lacks_volume(cluster(session), name, text):
                result = NO_VOLUME
            else:
                result = RESTORED
                stored = text if subject == TOKEN else replace(unpack_schedule(text), since=now).pack()
                changes.append(Change(subject, encode_name(name), stored, version=0))
            outcomes.append(Outcome(kind, name, result))
    if not dry_run:
        change_settings(session.call, changes)
    return outcomes


def _meaning(subject: str, text: str) -> object:
    return json.loads(text) if subject == TOKEN else replace(unpack_schedule(text), since=0.0)


def _lacks_volume(api: Client, name: str, schedule: str) -> bool:
    if not (is_pattern(name) or unpack_schedule(schedule).labels):
        try:
            api.get_volume(name)
        except VdiNotFound:
            return True
    return False
