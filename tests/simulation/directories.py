"""Gives simulated nodes the directories of real ones: config, epochs, identity, notes, write log, checksums and packs.

A node that is killed leaves what ``kill -9`` leaves, so a copy of its directory is what an operator would find.
"""

import os
import subprocess
from dataclasses import replace
from functools import partial

from tests.support.simulation.cluster import SimulatedSheep

from sheepdog import plugins
from sheepdog.daemon.config import JournalConfig, SheepConfig
from sheepdog.daemon.data.storage.disk_identity import FileIdentity
from sheepdog.daemon.data.storage.disk_survey import survey
from sheepdog.daemon.data.storage.small_writes import SmallWriteLog
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges import opening
from sheepdog.daemon.repair.disks.lost_writes import losses_of
from sheepdog.daemon.repair.recovery.records.notes import FileNotes
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig

LOG_BYTES = 2 << 20
THIN = DiskConfig(ctime=1, flags=ClusterFlag.THIN)


class _Notes(FileNotes):
    def ended(self, *, power):
        """The files stay as they are."""


def abandon(store):
    """Closes the files without a commit. Returns whether a log has records that the next start replays."""
    if (journal := store.log._given.made) is not None:
        journal.close(remove=False)
    has_records = any(not disk.log.is_empty for disk in store.engine._disks.open)
    store.engine._disks.close()
    return has_records or journal is not None


class Directories:
    """The directory of node N is ``root/N``. The nodes in ``journals`` have a journal outside of it."""

    def __init__(self, monkeypatch, root):
        self.root = root
        self.journals = set()
        self._open = {}
        self._copies = 0
        start = SimulatedSheep.start

        async def start_in_directory(node):
            self._start(node)
            await start(node)

        monkeypatch.setattr(os, "fsync", lambda _: None)  # no power is lost, and flushes would be most of the time
        monkeypatch.setattr(os, "fdatasync", lambda _: None)
        monkeypatch.setattr("sheepdog.daemon.config.JOURNAL_BYTES_MIN", LOG_BYTES)
        monkeypatch.setattr(opening, "SmallWriteLog", partial(SmallWriteLog, size_bytes=LOG_BYTES))
        monkeypatch.setattr(SimulatedSheep, "start", start_in_directory)
        monkeypatch.setattr(SimulatedSheep, "open_local_store", lambda node: self._open[node.number][0])

    def _start(self, node):
        self._abandon(node.number)
        base, journal = self.root / str(node.number), self.root / f"{node.number}.journal"
        for directory in (base / "obj", journal):
            directory.mkdir(parents=True, exist_ok=True)
        config = SheepConfig(str(base), (f"{base}/obj",))
        if node.number in self.journals:
            config = replace(config, journal=JournalConfig(size_bytes=2 * LOG_BYTES, directory=str(journal)))
        node.storedir = StoreDirectory(str(base))
        node.identity = FileIdentity(config, node.storedir, survey(config))
        node.storedir.prepare()
        node.notes, node.paths = _Notes(str(base)), list(config.disks)
        stores = opening.LocalStores(
            config, node.storedir, node.storedir.read_config() or THIN, "packs", node.node.id, 0,
            plugins.make_object_store, node.notes.mark_durably,
        )  # fmt: skip
        self._open[node.number] = stores.first, node.notes
        node.identity.found |= losses_of(stores, node.storedir, accepted=node.identity.accepted)

    def _abandon(self, number):
        if number in self._open:
            store, notes = self._open.pop(number)
            abandon(store)
            notes.close()

    def copy(self, number):
        """Copies the node's directory as it is at this moment. Returns the copy as an argument of ``dog store``."""
        self._copies += 1
        target = self.root / f"copy{self._copies}-of-{number}"
        pairs = [(self.root / str(number), target)]
        pairs += [(self.root / f"{number}.journal", f"{target}.journal")] * (number in self.journals)
        for pair in pairs:
            subprocess.run(["cp", "-a", "--sparse=always", *pair], check=True)
        return ",".join(str(copy) for _, copy in pairs)

    def close(self):
        for number in list(self._open):
            self._abandon(number)
