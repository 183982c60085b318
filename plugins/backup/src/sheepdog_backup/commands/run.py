"""``dog backup run``: saves volumes as they are now."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from typing import Annotated

from typer import Option, Typer

from sheepdog.api import RequestError, format_size, plural
from sheepdog.client.backups import (
    is_pattern,
    labels_text,
    record_backup,
    record_repository,
    repository_at,
    saved_settings,
    with_labels,
)
from sheepdog.client.states import VolumeState, VolumeStates
from sheepdog.client.volume_state import is_temporary
from sheepdog_backup import Details, Saved, Saving, Vault, forget
from sheepdog_backup.commands.forget import free_space
from sheepdog_backup.commands.place import Endpoint, Location, Replaced, Repository, failing, open_backups
from sheepdog_cli.api import (
    EXIT_FAILURE,
    EXIT_MISSING,
    Daily,
    Hourly,
    Json,
    Labels,
    Last,
    Monthly,
    OptionalNames,
    PassphraseFile,
    Progress,
    Quit,
    Session,
    Weekly,
    Yearly,
    classic,
    complain,
    fail,
    print_json,
    retention,
    wanted_labels,
)

app = Typer()


@app.command("run", context_settings=classic("aphT"))
def run(
    session: Session,
    location: Location,
    volumes: OptionalNames = None,
    label: Labels = None,
    passphrase_file: PassphraseFile = None,
    endpoint: Endpoint = None,
    hourly: Hourly = None,
    daily: Daily = None,
    weekly: Weekly = None,
    monthly: Monthly = None,
    yearly: Yearly = None,
    last: Last = None,
    read_all: Annotated[
        bool, Option("--read-all", help="also read unchanged data, and store any chunks that the repository lacks")
    ] = False,
    with_snapshots: Annotated[bool, Option("--snapshots", help="also back up the snapshots of each volume")] = False,
    is_new: Annotated[
        bool,
        Option(
            "--new-repository", help="create a new repository at an empty location that held this cluster's backups"
        ),
    ] = False,
    replaced: Replaced = False,
    as_json: Json = False,
) -> None:
    """Back up volumes incrementally to a directory or s3://BUCKET/PREFIX."""
    keep = retention(hourly=hourly, daily=daily, weekly=weekly, monthly=monthly, yearly=yearly, last=last)
    with failing(), closing(VolumeStates(session.address, connect=session.connect)) as states:
        states.reach()
        listed, unread = states.listed()
        vault = _open(Repository(location, endpoint, passphrase_file), states, listed, is_new=is_new)
        states.remove_orphans(listed)
        names, code = _chosen(volumes or (), label, states, listed, unread)
        if not names:
            fail("There is nothing to save", code or EXIT_MISSING)
        saved = _save(vault, states, names, listed, read_all=read_all, with_snapshots=with_snapshots)
        _complain(saved)
        if not as_json:
            _print(saved)
        forgotten, own = 0, states.identity()
        if keep:
            forgotten = forget(vault, saved.volumes, keep.kept, cluster=own, replaced=replaced, spare=saved.run)
        freed = free_space(vault, forgotten) if forgotten else None
    if as_json:
        print_json({**_document(saved), "forgotten": forgotten, "freed": freed.size if freed else 0})
    elif freed:
        sys.stdout.write(freed.line)
    if saved.failed or saved.left or (freed and freed.failed):
        raise Quit(EXIT_FAILURE)
    if code:
        raise Quit(code)


def _open(repository: Repository, states: VolumeStates, listed: Iterable[VolumeState], *, is_new: bool) -> Vault:
    """The repository. The cluster remembers where it has had one, so that an empty mount point does not become one."""
    text = repository.location
    location = f"{repository.endpoint or ''} {text.rstrip('/')}" if "://" in text else os.path.abspath(text)
    before = repository_at(states, location)
    absent = (
        f"{text} had backups of this cluster, and has none now. If its file system is not mounted, mount it. "
        f"To begin a new repository there, add --new-repository"
    )
    vault = open_backups(repository, create=is_new or not before, absent=absent)
    if vault.identity != before:
        record_repository(states, location, vault.identity)
        for state in listed if is_new and before else ():
            if state.tag.startswith(f"backup.{before}."):
                with suppress(RequestError):  # a client has it open; it is removed with its volume
                    states.remove(state.name, state.tag)
    return vault


def _save(
    vault: Vault,
    states: VolumeStates,
    names: Sequence[str],
    listed: Sequence[VolumeState],
    *,
    read_all: bool,
    with_snapshots: bool,
) -> Saved:
    with states.job(f"backup of {_some(names)} to {vault.place.shown}", volumes=names) as job, Progress(0) as progress:
        details, failed = _details(states, names, listed, with_snapshots=with_snapshots)
        saving = Saving(vault, states, read_all=read_all, progress=progress.shared_with(job))
        kept = {state.vid: state.tag for one in details.values() for state in one.snapshots}
        snapshots = [state._replace(tag=kept[state.vid]) for state in listed if state.vid in kept]
        saved = saving.run(list(details), listed, saved_settings(states, snapshots), details)
    saved.failed.update(failed)
    record_backup(states, [details[name].identity for name in saved.volumes], saved.time, vault.place.shown)
    return saved


def _details(
    states: VolumeStates, names: Sequence[str], listed: Sequence[VolumeState], *, with_snapshots: bool
) -> tuple[dict[str, Details], dict[str, str]]:
    """The details to save with each volume, and the reason for each volume whose details cannot be read."""
    snapshots: dict[str, list[VolumeState]] = {name: [] for name in names}
    tags = {(state.name, state.tag) for state in listed}
    for state in sorted(listed, key=lambda state: state.snap_id) if with_snapshots else ():
        if state.name in snapshots and state.snapshot and not is_temporary(state.tag):
            taken = not state.tag or any(state.tag == other.tag for other in snapshots[state.name])
            tag = f"snapshot-{state.snap_id}" if taken else state.tag
            while taken and (state.name, tag) in tags:
                tag += "_"
            snapshots[state.name].append(state._replace(tag=tag))
    identities = states.identities(state for state in listed if state.name in snapshots and not state.snapshot)
    attributes, failed = states.attributes(names)
    return {name: Details(identities.get(name, ""), attributes[name], snapshots[name]) for name in attributes}, failed


def _chosen(
    given: Sequence[str],
    label: Sequence[str] | None,
    states: VolumeStates,
    listed: Iterable[VolumeState],
    unread: Sequence[str],
) -> tuple[list[str], int]:
    """The selected volumes, and an exit code that is nonzero if some of them cannot be saved."""
    code = 0
    working = {state.name: state for state in listed if not state.snapshot}
    filling = states.incomplete()
    words = [word for word in given if word]
    asked = wanted_labels(label) if label else None
    found: dict[str, bool] = {}  # whether it was named
    if not words and asked is None:
        found = dict.fromkeys([*working, *unread], False)
    for word in words:
        # A volume that is called like a pattern does not hide the volumes that the pattern matches.
        names = [word] * (word in working or word in unread)
        names += [name for name in working if name != word and fnmatchcase(name, word)] if is_pattern(word) else []
        if not names:
            complain(f"There is no VDI {word}")
            code = EXIT_MISSING
        found.update(dict.fromkeys(names, names == [word]))
    if asked is not None:
        names = with_labels(states, working, asked)
        if not names:
            complain(f"No vdi has the label {labels_text(asked)}")
            code = EXIT_MISSING
        found.update(dict.fromkeys(names, False))
    hyper = [name for name in found if name in working and working[name].hyper]
    for name in sorted(found):
        if name in filling:
            complain(f"{name} {filling[name]}, so it was not saved")
        elif name in hyper and found[name]:
            complain(f"{name} is a hyper volume, which cannot have snapshots, so it was not saved")
        elif name not in working:
            complain(f"{name} cannot be read at present, so it was not saved")
        else:
            continue
        code = code or EXIT_FAILURE
    if hyper and not any(found[name] for name in hyper):
        complain(f"Hyper volumes cannot have snapshots, so these were not saved: {_some(sorted(hyper))}")
    return sorted(name for name in found if name in working and name not in hyper and name not in filling), code


def _some(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) < 4 else f"{', '.join(names[:2])} and {len(names) - 2} others"


def _complain(saved: Saved) -> None:
    for file in sorted(saved.damaged):
        complain(f"{file} is damaged, so its volume was read in full; 'dog backup check --remove-damaged' removes it")
    for name, who in sorted(saved.left.items()):
        complain(f"{name} was skipped, because another run is saving it ({who})")
    for name, why in sorted(saved.failed.items()):
        complain(f"{name} was not saved: {why}")


def _print(saved: Saved) -> None:
    count = len(saved.volumes)
    sys.stdout.write(
        f"{saved.run}: {plural(count, 'volume')} saved, {format_size(saved.read_bytes)} read, "
        f"{format_size(saved.sent_bytes)} sent\n"
    )


def _document(saved: Saved) -> dict[str, object]:
    return {
        "id": saved.run,
        "saved": sorted(saved.volumes),
        "failed": saved.failed,
        "left": saved.left,
        "read": saved.read_bytes,
        "sent": saved.sent_bytes,
    }
