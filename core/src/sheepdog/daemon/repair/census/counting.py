"""Takes the census, on the oldest member. Each census does only the work for what has changed since the last one.

A *round* reads the block maps that may have changed, then pulls the inventories, and compares the two. That order
matters: an object exists before a map names it. A guest may still drop an object in between, and the members answer at
different moments of a recovery. So a finding counts only if two consecutive rounds have it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Container, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock, Executor
from sheepdog.daemon.repair.census.map_steps import families
from sheepdog.daemon.repair.census.members import Members
from sheepdog.daemon.repair.census.references import Family, Volume
from sheepdog.daemon.repair.census.stored import Stored, Verdict, scheme_of
from sheepdog.daemon.repair.recovery.records.groups import SHIFT, Bitmaps, vid_of_group
from sheepdog.daemon.state import SheepState
from sheepdog.model.census import ObjectCounts
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import inode_oid, is_attribute, is_ledger
from sheepdog.model.node import NodeId
from sheepdog.model.policy import data_shards
from sheepdog.model.ring import Ring

LATE_S = 60.0  # how long after the creation of an object its map entry may still be written
REST = 200  # the pause between two reads of all working maps, as a multiple of their duration
AT_ONCE = 128  # volumes whose maps are asked for together

Kind = tuple[int, int, str]  # the number of shards, the policy byte and the disk class


class Trouble(NamedTuple):
    """The objects of a group that have a fault, as bitmaps. Each field includes the next one."""

    incomplete: int
    short: int  # fewer shards than its redundancy demands
    unreadable: int


@dataclass(slots=True)
class Tally:
    """The count of one family."""

    objects: ObjectCounts = field(default_factory=ObjectCounts)
    volumes: dict[int, tuple[ObjectCounts, Mapping[Kind, int]]] = field(default_factory=dict)
    trouble: dict[int, Trouble] = field(default_factory=dict)  # by group, also what is not confirmed yet
    owners: frozenset[int] = frozenset()  # the vids in the ids of its objects
    unconfirmed: bool = False  # there are findings that only this round has
    suspects: set[int] = field(default_factory=set)  # the volumes whose outdated maps may explain those findings


@dataclass(eq=False, repr=False)
class Counting:
    """The state that lasts from one census to the next. One call runs at a time."""

    _state: SheepState
    members: Members
    _ring_of: Callable[[int], Awaitable[Ring | None]]
    _executor: Executor
    _clock: Clock
    _pending_spent: Callable[[], Container[int]]  # see ``MetadataPort``

    def __post_init__(self) -> None:
        self._rings: dict[int, Ring | None] = {}
        self._stored = Stored(self._state, {}, {})
        self._view: object = None  # what all verdicts depend on
        self._schemes: dict[int, object] = {}  # by vid, what the verdicts of its groups depend on
        self._edition: object = None  # changes whenever ``_schemes`` may be outdated
        self._verdicts: dict[int, Verdict] = {}
        self._attributes: dict[int, set[int]] = {}  # the hash of a name -> groups
        self._recount: set[int] = set()  # the vids whose verdicts have changed
        self._grown: dict[int, float] = {}  # vid -> when new objects of it were last seen
        self._unsure_at = 0.0  # when the inventories last had a gap, in which any volume may have grown
        self._reread_at = 0.0
        self._families: dict[int, Family] = {}
        self.tallies: dict[int, Tally] = {}
        """The result, by the root of each family."""

    async def take(self, nodes: list[NodeId]) -> None:
        """Updates ``tallies`` to what these members stored at some time during the call.

        :raises SheepdogError: a member is too old, or has stopped answering.
        """
        self.members.begin(nodes)
        await self._pull()
        await self._round(set())
        if any(tally.unconfirmed for tally in self.tallies.values()):
            await self._round({vid for tally in self.tallies.values() for vid in tally.suspects})

    async def _round(self, suspects: set[int]) -> None:
        await self._read_maps(suspects)
        await self._pull()
        recount, self._recount = self._recount, set()
        for number, (root, family) in enumerate(self._families.items()):
            self._note_attributes(family)
            last = self.tallies.get(root)
            if last is None or family.changed or last.unconfirmed or not recount.isdisjoint(last.owners):
                work = partial(self._tally, family, self._verdicts, (last or Tally()).trouble)
                self.tallies[root], family.changed = await self._executor.run(work), False
            elif number % AT_ONCE == 0:
                await checkpoint()

    # ---- what is stored

    async def _pull(self) -> None:
        state, members = self._state, self.members
        await members.pull()
        clean = max((one.clean for one in members.inventories.values()), default=0)
        epochs = range(state.epoch, max(min(clean, state.epoch), 1) - 1, -1)
        if state.serving:
            self._rings[state.epoch] = state.ring
        self._rings = {epoch: self._rings.get(epoch) or await self._ring_of(epoch) for epoch in epochs}
        rings = {epoch: ring for epoch, ring in self._rings.items() if ring is not None}
        self._stored = Stored(state, dict(members.inventories), rings)
        view = epochs.start, {node: one.lossy for node, one in members.inventories.items()}
        unsure, self._view = view != self._view, view
        due, members.changed = members.changed, set()
        edition = state.vdis.edition, state.ring, state.copies, state.copy_policy
        schemes, self._edition = self._schemes.items() if edition != self._edition else (), edition
        if altered := {vid for vid, known in schemes if known != self._scheme(vid)}:
            due.update(group for group in self._verdicts if vid_of_group(group) in altered)
            self._schemes = {vid: known for vid, known in self._schemes.items() if vid not in altered}
            self._recount |= altered
        if unsure:
            due.update(self._verdicts)
            self._unsure_at = self._clock.monotonic()
        for number, group in enumerate(sorted(due)):
            if not is_ledger(group << SHIFT) and (self._judge(group, unsure) > 16 or number % 16 == 0):
                await checkpoint()

    def _scheme(self, vid: int) -> object:
        return self._kind(vid), self._state.vdis.anchors.get(vid), self._state.vdis.placing.origins_of(vid)

    def _judge(self, group: int, unsure: bool) -> int:
        """Updates the group's verdict. Returns the number of its readable objects, as a measure of the work."""
        vid, before, verdict = vid_of_group(group), self._verdicts.get(group), self._stored.verdict(group)
        if verdict.readable or self._stored.objects(group):
            self._verdicts[group] = verdict
            if vid not in self._schemes:
                self._schemes[vid] = self._scheme(vid)
        else:
            self._verdicts.pop(group, None)
        if verdict != before:
            self._recount.add(vid)
            if not unsure and verdict.readable & ~(before or Verdict()).readable:
                self._grown[vid] = self._clock.monotonic()
        if is_attribute(group << SHIFT):
            self._attributes.setdefault(vid, set()).add(group)
        return verdict.readable.bit_count()

    # ---- what is referred to

    async def _read_maps(self, suspects: set[int]) -> None:
        table, began = self._state.vdis, self._clock.monotonic()
        half_done, spent = set(table.half_done), self._pending_spent()
        rows: dict[int, list[int]] = {}
        for vid, root in (await self._executor.run(partial(families, table.picture()))).items():
            if vid not in half_done and vid not in spent and self._exists(vid):
                rows.setdefault(root, []).append(vid)
        self._families = {root: self._families.get(root) or Family(self._executor) for root in rows}
        self.tallies = {root: tally for root, tally in self.tallies.items() if root in rows}
        reread = began >= self._reread_at
        due: dict[int, None] = {}
        for root, family in self._families.items():
            family.set_members(rows[root])
            due |= {vid: None for vid, one in family.volumes.items() if vid in suspects or self._is_due(one, reread)}
        coming, asked = iter(due), set[int]()

        async def read(oid: int) -> bytes | None:
            if (vid := vid_of_group(oid >> SHIFT)) in due and vid not in asked:
                batch = [vid for _, vid in zip(range(AT_ONCE), coming, strict=False)]
                asked.update(batch)
                await self.members.prefetch(self._stored, map(inode_oid, batch))
            return await self.members.read(self._stored, oid)

        for family in self._families.values():
            await family.update(due, table.snapshots, read, began)
        self._grown = {vid: when for vid, when in self._grown.items() if when + LATE_S > began}
        if reread:
            self._reread_at = began + REST * (self._clock.monotonic() - began)

    def _exists(self, vid: int) -> bool:
        """A client that loads volumes announces their vids, without names, long before it stores their inodes."""
        known = self._state.vdis.get(vid)
        return bool(known and (known.name or known.snap_id)) or inode_oid(vid) >> SHIFT in self._verdicts

    def _is_due(self, volume: Volume, reread: bool) -> bool:
        """Whether to read the map. It gains an entry only after an object with its vid was created.

        A map that has lost an entry needs no rule here, because its volume becomes a suspect.
        """
        snapshot = volume.vid in self._state.vdis.snapshots
        if volume.unread or volume.snapshot != snapshot or volume.vid in self._grown:
            return True
        return volume.read_at < 0 or (not snapshot and (reread or volume.read_at < self._unsure_at + LATE_S))

    def _note_attributes(self, family: Family) -> None:
        """Attributes belong to a name, and no map lists them. Those that have shards count for its working volume."""
        for vid, volume in family.volumes.items() if self._attributes else ():
            known = self._state.vdis.get(vid)
            groups = self._attributes.get(vdi_hash(known.name), ()) if known and not known.snapshot else ()
            found = {group: bits for group in groups if (bits := self._stored.objects(group))}
            if found != volume.attributes:
                volume.attributes, family.changed = found, True

    # ---- the comparison, on a worker thread

    def _tally(self, family: Family, verdicts: Mapping[int, Verdict], before: Mapping[int, Trouble] | None) -> Tally:
        """:param before: the faults of the last round, which must confirm a fault; with ``None`` all faults count."""
        referenced = family.referenced()
        unread = {inode_oid(vid) >> SHIFT for vid, volume in family.volumes.items() if volume.unread}
        trouble = dict(_trouble(referenced, verdicts, unread))
        new, confirmed = dict[int, Trouble](), dict(trouble)
        for group, now in trouble.items() if before is not None else ():
            last = (before or {}).get(group, Trouble(0, 0, 0))
            confirmed[group] = Trouble(*(one & other for one, other in zip(now, last, strict=True)))
            if confirmed[group] != now:
                new[group] = Trouble(*(one & ~other for one, other in zip(now, last, strict=True)))
        kinds = {vid: self._kind(vid) for vid in map(vid_of_group, referenced)}

        def weigh(group: int, bits: int) -> Iterator[tuple[Kind | str, int]]:
            yield kinds[vid_of_group(group)], bits.bit_count()
            if group in confirmed:
                yield from zip(Trouble._fields, ((bits & one).bit_count() for one in confirmed[group]), strict=True)
            if group in new:
                yield "new", (bits & (new[group].incomplete | new[group].short)).bit_count()
                yield "new unreadable", (bits & new[group].unreadable).bit_count()

        tally, totals = Tally(trouble=trouble, owners=frozenset(kinds), unconfirmed=bool(new)), Counter[Kind | str]()
        for group, bits in referenced.items():
            totals.update(dict(weigh(group, bits)))
        tally.objects = _counts(totals)
        for vid, sums in family.tally(weigh):
            tally.volumes[vid] = _counts(sums), {kind: n for kind, n in sums.items() if isinstance(kind, tuple)}
            # A snapshot's map does not change, so it is read again only before its objects are called unreadable.
            if sums["new unreadable"] or (sums["new"] and not family.volumes[vid].snapshot):
                tally.suspects.add(vid)
        return tally

    def _kind(self, vid: int) -> Kind:
        return *scheme_of(self._state, vid), self._state.class_of(vid)

    # ---- other questions about the last census

    async def without(self, gone: Collection[NodeId]) -> dict[int, Tally]:
        """The tallies as they would be if these members left. Only the families that they store are counted again.

        Only ``unreadable`` is exact, because a group that has all its shards and can spare that many is skipped.
        """
        stored, verdicts = self._stored.without(gone), dict(self._verdicts)
        theirs = Counter(
            group for node, one in self.members.inventories.items() if node in gone for group in one.groups
        )
        lost = {node for node in gone if node in self.members.inventories}
        zones = len({node.zone for node in self._state.ring.nodes if node.id in lost}) or len(lost)
        vids = set()
        for group in sorted(theirs.keys() & verdicts.keys()):
            copies, policy = scheme_of(self._state, vid_of_group(group))
            if verdicts[group].degraded or verdicts[group].misplaced or copies - zones < data_shards(policy):
                verdicts[group] = stored.verdict(group)
                vids.add(vid_of_group(group))
                await checkpoint()
        tallies = dict(self.tallies)
        for root, tally in self.tallies.items():
            if not vids.isdisjoint(tally.owners):
                tallies[root] = await self._executor.run(partial(self._tally, self._families[root], verdicts, None))
        return tallies

    async def lacking(self) -> set[NodeId]:
        """The members that lack a shard of a referenced object which could be rebuilt, and do not know it."""
        unaware = {node for node, one in self.members.inventories.items() if not one.recovering}
        found: set[NodeId] = set()
        for tally in self.tallies.values() if unaware else ():
            for group, trouble in tally.trouble.items():
                found |= self._stored.lacking(group, trouble.incomplete & ~trouble.unreadable)
                await checkpoint()
        return found & unaware


def _trouble(
    referenced: Bitmaps, verdicts: Mapping[int, Verdict], unread: Collection[int]
) -> Iterator[tuple[int, Trouble]]:
    for group, bits in referenced.items():
        readable, degraded, misplaced = Verdict() if group in unread else verdicts.get(group, Verdict())
        if incomplete := bits & (~readable | degraded | misplaced):
            yield group, Trouble(incomplete, bits & (~readable | degraded), bits & ~readable)


def _counts(sums: Mapping[Kind | str, int]) -> ObjectCounts:
    total = sum(count for key, count in sums.items() if isinstance(key, tuple))
    incomplete, short, unreadable = (sums.get(field, 0) for field in Trouble._fields)
    return ObjectCounts(total - incomplete, incomplete - short, short - unreadable, unreadable)
