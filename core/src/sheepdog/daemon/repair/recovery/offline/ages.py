"""Orders the directories of stopped nodes by their age, and says whether they hold the cluster's last state.

Epochs order them roughly. Within an epoch, the generations that the hosts remember of each other (``daemon.identity``)
show an old copy, unless it is less than about a second older.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from sheepdog.daemon.data.storage.offline.node import StoppedNode
from sheepdog.daemon.identity import LEFT
from sheepdog.daemon.repair.recovery.records.notes import Progress, read_marks, read_progress
from sheepdog.errors import ConfigError
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring


@dataclass(eq=False)
class Source:
    """One directory, and its age relative to the others."""

    node: StoppedNode
    id: NodeId | None
    """``None`` if it has no identity file."""
    progress: Progress
    marks: frozenset[int] | None
    """The objects that were written in its last minute; ``None`` if that is not known."""
    dated: bool = True
    """If not, it may be older or newer than any other one."""
    old_copy: bool = False
    """Its host has stored later changes than it has."""
    current: bool = False
    """It belongs to the last epoch, and nothing shows that it is older than another one."""

    @property
    def valid_through(self) -> int:
        """The last epoch of which it has all acknowledged writes to its shards."""
        return self.node.epoch - self.old_copy if self.dated else 0

    @property
    def generation(self) -> int:
        return 0 if self.node.host is None else self.node.host.generation


class Verdict(NamedTuple):
    """Why the directories cannot show that they hold the last state; ``text`` is empty if they can."""

    text: str = ""
    likely: bool = True
    """They hold it, unless a minority of the hosts has continued alone."""


class Ages:
    """The directories of one cluster. ``sources`` has the newest first, in whatever order they were given."""

    def __init__(self, nodes: Sequence[StoppedNode]) -> None:
        """:raises ConfigError: they belong to different clusters."""
        ctimes = {node.ctime: node.base for node in nodes if node.ctime}
        if len(ctimes) > 1:
            raise ConfigError(f"{' and '.join(sorted(ctimes.values()))} belong to different clusters")
        self.ctime = next(iter(ctimes), 0)
        self.remarks: list[str] = []
        """Sentences on the directories that are older than the others."""
        self._rings: dict[int, Ring | None] = {}
        self.sources = sorted(map(_source, {(node.base, node.disks): node for node in nodes}.values()), key=_rank)
        newest = self.sources[0]
        self.epoch = newest.node.epoch if newest.dated else 0
        for source in self.sources:
            self._date(source, newest)
        self.sources.sort(key=lambda source: -source.valid_through)

    def _date(self, source: Source, newest: Source) -> None:
        node = source.node
        ours, theirs = _record(node, node.epoch), _record(newest.node, node.epoch)
        if source.dated and ours and theirs and {one.id for one in ours.nodes} != {one.id for one in theirs.nodes}:
            source.dated = False
            self.remarks.append(f"{node.base} and {newest.node.base} have different members in epoch {node.epoch}")
        if not source.dated:
            return
        if node.host is not None:
            address, hosts = node.host.address, [one.node.host for one in self.sources if one.node.host is not None]
            known = [host.seen[address].generation for host in hosts if address in host.seen]
            known += [host.generation for host in hosts if host.address == address]
            source.old_copy = max(known) > source.generation
        source.current = source.valid_through == self.epoch
        if node.epoch < self.epoch:
            self.remarks.append(
                f"{node.base} has stopped in epoch {node.epoch} of {self.epoch}, and may lack later writes"
            )
        elif source.old_copy:
            self.remarks.append(f"{node.base} is an old copy: its host has stored later writes")

    def ring(self, epoch: int) -> Ring | None:
        """The ring from the newest directory that has logged the epoch; ``None`` if none has."""
        if epoch not in self._rings:
            records = (_record(one.node, epoch) for one in self.sources if one.dated and one.node.epoch >= epoch)
            record = next(filter(None, records), None)
            self._rings[epoch] = None if record is None else Ring(record.nodes, record.classes)
        return self._rings[epoch]

    def has_stayed(self, source: Source, since: int) -> bool:
        """Whether the node was a member of every epoch from that one on."""
        rings = map(self.ring, range(since, self.epoch + 1))
        return all(ring is not None and any(node.id == source.id for node in ring.nodes) for ring in rings)

    def is_marked(self, oid: int) -> bool:
        """Whether the object may have been written in the last minute of a current directory."""
        return any(one.marks is None or oid in one.marks for one in self.sources if one.current)

    def last_state(self) -> Verdict:
        """Whether a later epoch can be ruled out. It would have begun with a member of the last known one."""
        ring, current = self.ring(self.epoch), [one for one in self.sources if one.current]
        if ring is None:
            return Verdict("they do not say which hosts were members at the end", likely=False)
        if any(not one.dated and one.node.one_age for one in self.sources):
            return Verdict("some of their hosts have continued without the others", likely=False)
        members, ids = [node.id for node in ring.with_disks], {one.id for one in current}
        absent = [node.text for node in members if node not in ids]
        lacking = len(absent) - sum(one.id is None for one in current)
        if lacking <= 0:
            return Verdict()
        text = f"they lack the last state of {', '.join(absent)}, and epoch {self.epoch} may not have been the last"
        has_left = any(one.node.host is None or one.node.host.ending == LEFT for one in current)
        return Verdict(text, likely=2 * lacking < len(members) and not has_left)


def _source(node: StoppedNode) -> Source:
    record = _record(node, node.epoch)
    address = None if node.host is None else node.host.address
    found = next((one.id for one in record.nodes if one.id.text == address), None) if record else None
    progress = read_progress(node.base)
    if progress.ctime != node.ctime:
        # Without that file, only the shards that have belonged here since the last clean epoch count.
        checked = node.epoch if node.host is None else node.host.last_clean_epoch
        progress = Progress(retired=checked, lost=node.epoch)
    return Source(node, found, progress, read_marks(node.base), dated=node.one_age)


def _rank(source: Source) -> tuple[bool, int, int, int, str]:
    record = _record(source.node, source.node.epoch)
    return not source.dated, -source.node.epoch, -record.time if record else 0, -source.generation, source.node.base


def _record(node: StoppedNode, epoch: int) -> EpochRecord | None:
    with suppress(ConfigError):
        return node.directory.read_epoch(epoch)
    return None
