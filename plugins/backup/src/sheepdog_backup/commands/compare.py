"""``dog backup check --against-cluster``: compares the newest backups with the snapshots that they were made from."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from sheepdog.api import RequestError
from sheepdog.client.backups import identity_of
from sheepdog.client.states import VolumeState, VolumeStates
from sheepdog_backup import Backup, Cost, Damaged, Vault, compare, find, newest, snapshot_of
from sheepdog_cli.api import Progress, Session


@dataclass
class Comparison:
    """The names of the volumes, by the result of the comparison.

    :param gone: the cluster does not have that volume any more.
    :param failed: the backup could not be compared, and why.
    """

    equal: list[str] = field(default_factory=list)
    different: list[Cost] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)


def against_cluster(session: Session, vault: Vault) -> Comparison:
    """Reads the snapshot of the newest backup of each of this cluster's volumes.

    :raises SheepdogError: the cluster or the repository does not answer.
    """
    with closing(VolumeStates(session.address, connect=session.connect)) as states:
        states.reach()
        # The check reports damaged records.
        backups = [backup for backup, _ in newest(vault, [], cluster=states.identity())]
        progress = Progress(sum(backup.used_bytes for backup in backups))
        what = f"comparison with the backups in {vault.place.shown}"
        with states.job(what, total=progress.total, volumes=[backup.name for backup in backups]) as job:

            def advance(amount: int) -> None:
                job.done = min(job.done + amount, job.total)
                progress.set(job.done)

            work = _Work(vault, states, advance)
            with progress:
                for backup in sorted(backups, key=lambda backup: backup.name):
                    work.compare(backup)
    return work.found


class _Work:
    def __init__(self, vault: Vault, states: VolumeStates, advance: Callable[[int], None]) -> None:
        self.found = Comparison()
        self._vault = vault
        self._states = states
        self._advance = advance
        self._listed: Sequence[VolumeState] = states.listed()[0]

    def compare(self, backup: Backup) -> None:
        name = backup.name
        try:
            while True:
                state = snapshot_of(self._vault, backup, self._listed)
                why = "its snapshot no longer exists; the next backup creates one"
                try:
                    if state is not None:
                        ranges = compare(self._vault, self._states, backup, state, self._advance)
                        break
                except RequestError as error:
                    why = str(error)
                # A run may have replaced the snapshot meanwhile.
                later = find(self._vault, name, cluster=self._states.identity())
                if later is None or later.run == backup.run:
                    self._give_up(backup, why)
                    return
                backup, self._listed = later, self._states.listed()[0]
        except Damaged as error:
            self.found.failed[name] = str(error)
            return
        if ranges:
            self.found.different.append(Cost(name, backup.run, ranges))
        else:
            self.found.equal.append(name)

    def _give_up(self, backup: Backup, why: str) -> None:
        if backup.volume:
            there = identity_of(self._states, backup.name) == backup.volume
        else:
            there = any(state.name == backup.name and not state.snapshot for state in self._listed)
        if there:
            self.found.failed[backup.name] = why
        else:
            self.found.gone.append(backup.name)
