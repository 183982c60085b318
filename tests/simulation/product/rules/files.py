"""Checks that the files beside the packs are durable before a node relies on them."""

from sheepdog.daemon.data.storage.manifest import RECOVERY_STATE
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.data.storage.write_log import CodedLog
from sheepdog.daemon.repair.recovery.records.notes import FileNotes
from sheepdog.model.epochs import epoch_file_name
from sheepdog.toolkit.state_files import PARSERS
from sheepdog_store_packs.layout import LIVE

from ..system.kernel import kernel
from ..system.storage import File, FileSystem
from . import hooks


class Files:
    def __init__(self, watch):
        self._watch = watch
        self._checked = {}  # by node, the last epoch for which it has saved that its store is checked
        self._forgetting = set()  # the directories in which epochs have been removed
        hooks.before(StoreDirectory, "remove_epochs", lambda directory, *_: self._forgetting.add(directory))
        hooks.before(FileSystem, "name", self._named)
        hooks.after(StoreDirectory, "write_epoch", self._epoch_saved)
        hooks.before(FileNotes, "_save", self._saving)
        hooks.after(FileNotes, "_save", self._saved)
        hooks.before(CodedLog, "_apply", self._changing)

    def _sound(self):
        running = kernel.current and self._watch.here()
        return running if running and self._watch.is_sound(running.node) else None

    def _named(self, _, *changes):
        """A state file, an epoch or a Raft file is flushed before it replaces the former one."""
        running, (directory, name, inode) = self._sound(), changes[-1]
        if running and isinstance(inode, File) and inode.links and name in directory.entries:
            folders = ("/epoch", "/raft", *[""] * (name in PARSERS))
            if any(directory is running.node.host.find(running.node.base + folder) for folder in folders):
                assert not inode.history, f"{running.node.name} replaces {name} with a file that is not flushed"

    def _epoch_saved(self, directory, epoch, _):
        """Another thread may be replacing the file with the same epoch, or emptying the log of a new member."""
        if running := self._sound():
            file = running.stored.file(name := f"epoch/{epoch_file_name(epoch)}")
            if directory in self._forgetting and not running.node.host.find(f"{running.node.base}/{name}"):
                return
            assert file and file.durable_size, f"{running.node.name} has saved epoch {epoch}, but not durably"

    def _saved(self, _):
        if running := self._sound():
            file, present = (
                running.stored.file(RECOVERY_STATE),
                running.node.host.find(f"{running.node.base}/{RECOVERY_STATE}"),
            )
            assert file is present and not file.history, f"{running.node.name} has saved its progress, but not durably"

    def _saving(self, notes):
        """A restart checks no shard against the epochs that the node has saved as checked."""
        running, progress = self._sound(), notes.progress
        if not running or self._checked.setdefault(running.node, progress.retired) == progress.retired:
            return
        self._checked[running.node] = progress.retired
        if running.sheep is None:
            return  # a starting node saves the epoch that it has read, after a power cut has undone a later one
        in_use = running.sheep.parts.identity.paths()  # all shards of another disk become stale when it returns
        for disk in [disk for disk in running.open_disks if disk.disk.path in in_use]:
            stored = running.stored.disk(disk.directory).refresh().layouts
            for name, layout in disk.pending.shards.items():
                if layout and LIVE < name.epoch < progress.retired and name.epoch != progress.standby:
                    live = stored.get(name._replace(epoch=LIVE))
                    is_live = name not in stored and live is not None and live.serial == layout.serial
                    assert not is_live, (
                        f"{running.node.name} has checked its store, but a power cut would revive {name}"
                    )

    def _changing(self, log, change, **_):
        """An erasure-coded shard changes only when its undo record is durable. A full disk may refuse that log."""
        running = self._sound()
        if running and self._watch.world.full_until_s < 0 and not log._journal.failed:
            is_logged = running.stored.has_undo(change.record)
            assert is_logged, (
                f"{running.node.name} changes {change.record.key}, and could not roll that back after a crash"
            )
            kernel.marks["rule: an undo record is durable"] += 1
