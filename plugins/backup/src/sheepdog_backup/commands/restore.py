"""``dog backup restore``: creates volumes from backups. It never replaces an existing volume."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from typing import Annotated

from typer import Option, Typer

from sheepdog.api import SheepdogError, VdiExists
from sheepdog.client.backups import without_schedule
from sheepdog.client.jobs import JobReporter
from sheepdog.client.orders import Superseded
from sheepdog.client.states import VolumeStates
from sheepdog_backup import Ambiguous, Backup, Damaged, Lost, Restoration, Vault, find, find_all, known
from sheepdog_backup.commands.place import (
    Endpoint,
    Location,
    OfCluster,
    Repository,
    at_option,
    cluster_option,
    failing,
    open_backups,
    shown_time,
)
from sheepdog_backup.manifests import is_run
from sheepdog_cli.api import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    NoSpaceCheck,
    OptionalNames,
    PassphraseFile,
    Progress,
    Quit,
    Session,
    SpaceDryRun,
    as_text,
    check_room,
    classic,
    complain,
    fail,
    misuse,
    room_guard,
)

VOLUMES = 4  # restored in parallel
TRANSFERS = 8  # in parallel, for each volume

app = Typer()


@app.command("restore", context_settings=classic("aphT"))
def restore(
    session: Session,
    location: Location,
    volumes: OptionalNames = None,
    at: Annotated[str, Option(metavar="time", help="point in time to restore, or the id of a backup")] = "",
    target: Annotated[str | None, Option("--as", metavar="vdiname", help="restore the volume under this name")] = None,
    everything: Annotated[bool, Option("--all", help="restore every volume that has a backup")] = False,
    damaged_as_zeros: Annotated[
        bool, Option("--damaged-as-zeros", help="restore a damaged backup, with zeros in place of the lost data")
    ] = False,
    snapshots: Annotated[bool, Option("--snapshots", help="also restore the snapshots in the backup")] = False,
    cluster: OfCluster = None,
    passphrase_file: PassphraseFile = None,
    endpoint: Endpoint = None,
    dry_run: SpaceDryRun = False,
    no_space_check: NoSpaceCheck = False,
) -> None:
    """Restore volumes from backups; existing volumes are not changed."""
    names = list(dict.fromkeys(name for name in volumes or () if name))
    if everything == bool(names):
        misuse("Specify the volumes to restore, or use --all")
    if target is not None and len(names) != 1:
        misuse("--as applies to a single volume")
    if snapshots and damaged_as_zeros:
        misuse("A damaged backup cannot be restored with its snapshots: omit --snapshots")
    vault = open_backups(Repository(location, endpoint, passphrase_file))
    with failing():
        states = VolumeStates(session.address, connect=session.connect)
        states.reach()
        found, errors = _choose(vault, names, states.identity(), at, cluster)
        for error in errors:
            complain(error)
        total = sum(backup.used_bytes for backup in found)
        if snapshots:
            total += sum(snapshot.used_bytes for backup in found for snapshot in backup.snapshots)
        what = found[0].name if len(found) == 1 else f"{len(found)} volumes"
        sizes = _sizes(states, found, target, snapshots=snapshots)
        check_room(session, f"restore {what}", sizes, dry_run=dry_run, skip=no_space_check, sparse=True)
        restored = [target or backup.name for backup in found]
        with states.job(f"restoration of {what} from {vault.place.shown}", total=total, volumes=restored) as job:
            work = _Work(vault, states, job, zeros=damaged_as_zeros, snapshots=snapshots)
            with closing(states), work.progress, ThreadPoolExecutor(VOLUMES) as pool:
                try:
                    codes = set(pool.map(lambda backup: work.restore(backup, target or backup.name), found))
                finally:
                    work.room.stop()
    for line in work.told:
        sys.stdout.write(as_text(line) + "\n")
    for line in work.complaints:
        complain(line)
    if errors:
        raise Quit(EXIT_FAILURE)
    if codes - {0}:
        raise Quit(max(codes, key=(0, EXIT_EXISTS, EXIT_FAILURE).index))


def _sizes(states: VolumeStates, backups: Sequence[Backup], target: str | None, *, snapshots: bool) -> dict[str, int]:
    """The bytes to restore, by redundancy. An existing volume is either refused or resumed, and does not count.

    A volume and its snapshots share most of their data, so only the largest of them counts.
    """
    existing = {state.name for state in states.listed()[0]}
    sizes = Counter[str]()
    for backup in backups:
        if (target or backup.name) not in existing:
            sizes[backup.redundancy] += max(
                [backup.used_bytes, *(one.used_bytes for one in backup.snapshots if snapshots)]
            )
    return sizes


def _choose(
    vault: Vault, names: Sequence[str], own: str, at: str, cluster: str | None
) -> tuple[list[Backup], list[str]]:
    """Selects the backups of these volumes, or of all. Also returns the errors for volumes that have no usable one.

    :param own: the id of this cluster, whose backups take precedence over other clusters' with the same name.
    """
    fits, cluster = at_option(at), cluster_option(cluster)
    prefer = "" if cluster or is_run(at.strip()) else own
    if not names:
        every = list(find_all(vault, fits, cluster=cluster, prefer=prefer))
        if not every:
            fail("There are no backups of that time", EXIT_MISSING)
        errors = [f"A volume cannot be restored: {one}" for one in every if not isinstance(one, Backup)]
        return [one for one in every if isinstance(one, Backup)], errors
    found, errors = [], []
    for name in names:
        try:
            backup = find(vault, name, fits, cluster=cluster, prefer=prefer)
        except Ambiguous as error:
            errors.append(f"{name} was not restored: {error}")
        except Damaged as error:
            errors.append(f"{name} was not restored: {error}. Use --at to choose another backup from 'dog backup list'")
        else:
            if backup is None:
                then = " of that time" if at else " by that cluster"
                fail(
                    f"There is no backup of {name}{then if known(vault, name) else ''}; nothing was restored",
                    EXIT_MISSING,
                )
            found.append(backup)
    return found, errors


class _Work:
    """The volumes that are being restored, several at once."""

    def __init__(self, vault: Vault, states: VolumeStates, job: JobReporter, *, zeros: bool, snapshots: bool) -> None:
        self.progress = Progress(job.total)
        self.room = room_guard(states.call, self.progress)
        self.told: list[str] = []
        self.complaints: list[str] = []
        self._zeros = zeros
        self._snapshots = snapshots
        self._vault = vault
        self._states = states
        self._job = job
        self._done: dict[str, int] = {}
        self._lock = threading.Lock()

    def restore(self, backup: Backup, name: str) -> int:
        """Restores one volume and returns its exit code. A failure does not stop the other volumes."""
        if name != backup.name:  # a copy for inspection does not inherit the original's schedule
            backup = replace(backup, settings=without_schedule(backup.settings))

        def tell(done: int, _: int) -> None:
            with self._lock:
                self._done[name] = done
                self._job.done = sum(self._done.values())
                self.progress.set(self._job.done)

        try:
            restoration = Restoration(
                self._vault, self._states, damaged_as_zeros=self._zeros, progress=tell, transfers=TRANSFERS,
                before_write=self.room.take,
            )  # fmt: skip
            lost = restoration.run(backup, name, snapshots=self._snapshots)
        except VdiExists as error:
            self.complaints.append(f"{error}")
            return EXIT_EXISTS
        except Superseded as error:
            self.complaints.append(f"{name} was not restored: {error}")
            return EXIT_FAILURE
        except Lost as error:
            self.complaints.append(f"{error}. Use --damaged-as-zeros to restore the rest of {name}")
            return EXIT_FAILURE
        except SheepdogError as error:
            self.complaints.append(f"{name} was not restored: {error}. Run the same command again to resume")
            return EXIT_FAILURE
        self.told.append(f"{name} was restored to its state of {shown_time(backup.time)}")
        for begin, end in lost:
            self.complaints.append(f"{name}: bytes {begin} to {end - 1} are zeros, because the backup is damaged there")
        return EXIT_FAILURE if lost else 0
