"""What one sheep knows about all volumes: their schemes, which vids are used, which are deleted, who holds locks.

The table is the same on every member once the same events were processed (membership). The data path asks two things of
it for every request, whether a volume is a snapshot and how its objects are stored, so each is one dictionary lookup.

A spent vid (``model.spent_ids``) is in both bitmaps and has no state. The parent in a state is never spent: the nearest
ancestor that is not takes its place.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from sheepdog.model.families import Families
from sheepdog.model.inode import InodeHeader
from sheepdog.model.limits import BLOCK_SIZE_SHIFT_MAX
from sheepdog.model.node import NodeId
from sheepdog.model.overlays import ORIGINS_MAX
from sheepdog.model.placement import Placing
from sheepdog.model.spent_ids import SpentId, SpentIds
from sheepdog.model.tag_index import TagIndex
from sheepdog.model.vdi_state import LockState, LockType, VdiState
from sheepdog.model.vid_bitmap import VidBitmap

RELATIVES_MAX = 4096  # of one volume, with which its shards are compared
RELATIVES_CACHED = 64


@dataclass(frozen=True, slots=True)
class Going:
    """How a deleted volume frees its objects."""

    runner: NodeId  # the member that frees them
    batch: int = 0  # map entries cleared by one write; 0 for the default
    pause_ms: int = 0  # between two of them


@dataclass(frozen=True, slots=True)
class VdiPicture:
    """A copy of the volume table at one moment, for a sheep that joins."""

    known: Mapping[int, VdiState]
    in_use: VidBitmap
    deleted: VidBitmap
    spent: SpentIds = field(default_factory=SpentIds)

    def unspent(self, vids: VidBitmap) -> VidBitmap:
        """Those of the vids that are not spent."""
        spent = VidBitmap()
        for some in self.spent.ranges():
            spent.add_range(some)
        return vids.without(spent)

    def states(self) -> list[VdiState]:
        """All states, ordered by vid."""
        return [self.known[vid] for vid in sorted(self.known)]


def _with_scheme(state: VdiState, source: VdiState) -> VdiState:
    state = replace(state, copies=source.copies, copy_policy=source.copy_policy, unit_shift=source.unit_shift)
    return replace(state, revision=source.revision)


class VdiTable:
    """All known volumes."""

    def __init__(self) -> None:
        self.in_use = VidBitmap()
        self.deleted = VidBitmap()
        self.spent = SpentIds()
        self.touched_pages: set[int] = set()
        """The pages of ``spent`` that have changed since their rows were written."""
        self._tombstones: set[int] = set()  # the deleted volumes that have a state
        self.going: dict[int, Going] = {}
        """Deleted volumes whose objects have not all been freed."""
        self.half_done: dict[int, tuple[int, int]] = {}
        """Children that are being made, perhaps without an inode yet: (base, volume that becomes a snapshot or 0)."""
        self.born: set[int] = set()
        """Volumes created since this sheep became a member. Their descendants are known even if an inode is lost."""
        self.abandoned: dict[int, NodeId] = {}
        """The node that held each volume's normal lock when it left, until another takes the lock.

        If the node returns, its clients keep the volumes that they had open. This state is replicated.
        """
        self.guessed: set[int] = set()
        """Unknown vids whose objects recovery has placed by the cluster's defaults. The announcement may be late."""
        self.touched: set[int] = set()
        """Volumes that have changed, other than in their lock, since this sheep last saved the table."""
        self._families = Families()
        self._states: Mapping[int, VdiState] = self._families.states
        self._locked: set[int] = set()  # the locked volumes
        self.schemes: dict[int, tuple[int, int, int, int]] = {}
        """(copies, copy policy, block size shift, unit shift) of known volumes, for the data path to look up."""
        self.anchors: dict[int, int] = {}
        """Of the volumes that are not their own anchor (``model.anchors``)."""
        self.placing = Placing(self.anchors)
        self._relatives: tuple[object, dict[int, dict[int, int]]] = (None, {})  # with the edition that they are of
        self.policies: set[int] = set()
        """Policy bytes of all volumes that were ever known since the last format."""
        self.widths: set[int] = set()
        """Numbers of shards that objects of these volumes have."""
        self.snapshots: set[int] = set()
        """Volumes whose data objects are read-only. The data path looks them up."""
        self.edition = object()
        """A token that is replaced after each change of ``schemes``, ``anchors`` or ``snapshots``, for caches."""
        self.strays: dict[bytes, tuple[int, ...]] = {}
        """By current name, the vids of renamed volumes and their snapshots, which the name's hash does not lead to."""
        self.shift_max = 0  # of the objects of any volume that was ever known since the last format

    @classmethod
    def restored(cls, picture: VdiPicture) -> VdiTable:
        """A table with the content of another one's ``picture``. The spent vids follow with the metadata."""
        table = cls()
        for state in picture.states():
            table.put(state)
        table.in_use, table.deleted = picture.in_use.copy(), picture.deleted.copy()
        return table

    def picture(self) -> VdiPicture:
        """A copy of the table. It shares the states, so it costs a few microseconds for a hundred volumes."""
        return VdiPicture(dict(self._states), self.in_use.copy(), self.deleted.copy(), self.spent.copy())

    # ---- data path

    def scheme_of(self, vid: int) -> tuple[int, int, int] | None:
        """(copies, copy policy, block size shift) of a known volume; ``None``: use the defaults of the cluster."""
        scheme = self.schemes.get(vid)
        return scheme and scheme[:3]

    def readonly(self, vid: int) -> bool:
        """Whether data objects of this volume must not change any more, because it is a snapshot."""
        if vid in self._states or (spent := self.spent.get(vid)) is None:
            return vid in self.snapshots
        return spent.snapshot  # a client that has missed the snapshot then looks the name up again

    def is_retiring(self, vid: int) -> bool:
        """Whether the volume is becoming a snapshot, and its successor is not complete yet."""
        return any(vid == retired for _, retired in self.half_done.values())

    def relatives(self, vid: int) -> Mapping[int, int]:
        """The volume and those related to it, each with its distance in the family tree. May run on any thread."""
        edition, known = self._relatives
        if edition is not self.edition or len(known) >= RELATIVES_CACHED:
            _, known = self._relatives = self.edition, {}
        if vid not in known:
            known[vid] = self._families.distances(vid, RELATIVES_MAX)
        return known[vid]

    # ---- control plane

    def get(self, vid: int) -> VdiState | None:
        """The state of a known volume."""
        return self._states.get(vid)

    def states(self) -> list[VdiState]:
        """All states, ordered by vid."""
        return [self._states[vid] for vid in sorted(self._states)]

    def existing(self) -> VidBitmap:
        """The vids that are in use and not deleted."""
        return self.in_use.without(self.deleted)

    def tombstones(self) -> Set[int]:
        """The deleted volumes that still have a state. Do not await while using the set."""
        return self._tombstones

    @property
    def ids_used(self) -> int:
        """How many vids no new volume can get."""
        return len(self._states) + len(self.spent)

    def first_free(self, start: int) -> int | None:
        """The lowest vid from ``start`` on that is not in use, and that no volume names as its parent."""
        vid = self.in_use.first_clear(start)
        while vid is not None and vid in self._families.strangers:
            vid = self.in_use.first_clear(vid + 1)
        return vid

    def names(self) -> set[bytes]:
        """The names of all volumes and snapshots."""
        return {state.name for state in self._states.values() if state.name}

    def take_changes(self, *, whole: bool) -> dict[int, VdiState | None]:
        """The volumes that have changed since the last call, or all, by ascending vid; ``None`` for a free number.

        A child that is being made, and the snapshot that its parent becomes with it, may still be rolled back. Both
        count only in a later call, because a volume that any member takes for a snapshot stays one for ever.
        """
        pending, retiring = set(self.half_done), {retired for _, retired in self.half_done.values() if retired}
        vids = (self.touched | self.schemes.keys() if whole else self.touched) - pending
        self.touched = pending | retiring
        found = ((vid, self.get(vid)) for vid in sorted(vids))
        return {vid: replace(known, snapshot=False) if known and vid in retiring else known for vid, known in found}

    def named(self, name: bytes) -> list[VdiState]:
        """The volume and the snapshots that have this name, ordered by vid."""
        found = (known for snapshots in (False, True) for known in self.by_name(name + b"\0", snapshots=snapshots))
        return sorted(found, key=lambda known: known.vid)

    def has_name(self, name: bytes) -> bool:
        """Whether a volume or a snapshot has this name."""
        return any(next(self.by_name(name + b"\0", snapshots=one), None) for one in (False, True))

    @property
    def ambiguous(self) -> set[bytes]:
        """The names of working volumes that can mean something else too (``model.names``)."""
        return {self._states[vid].name for vid in self._families.names.ambiguous}

    def by_name(self, prefix: bytes, *, snapshots: bool, start: bytes = b"") -> Iterator[VdiState]:
        """See ``NameIndex.vids``."""
        return map(self._states.__getitem__, self._families.names.vids(prefix, snapshots=snapshots, start=start))

    @property
    def tags(self) -> TagIndex:
        """The snapshots by their tags."""
        return self._families.names.tags

    def unnamed(self) -> list[int]:
        """The vids that are not deleted, and whose name has not been read yet."""
        return sorted(self._families.names.unnamed)

    def descends(self, vid: int, ancestor: int) -> bool:
        """Whether the volume is ``ancestor`` or one of its descendants."""
        seen = set()
        while vid and vid != ancestor and vid not in seen:
            seen.add(vid)
            known = self._states.get(vid)
            vid = known.parent_vid if known is not None else 0
        return vid == ancestor

    def origins_above(self, parent: int) -> tuple[int, ...]:
        """The origins that a new clone of ``parent`` gets."""
        found: list[int] = []
        while parent and len(found) < ORIGINS_MAX:
            found.append(self.anchors.get(parent, parent))
            known = self._states.get(found[-1])
            parent = known.parent_vid if known is not None else 0
        return tuple(found)

    def __len__(self) -> int:
        return len(self._states)

    def put(self, state: VdiState, *, exact_unit: bool = False) -> None:
        """``state`` replaces what was known of its vid; the bitmaps stay, as do its placement and a known name.

        :param exact_unit: otherwise the stripe unit of the same code and revision stays, because a state that is made
            from a header or from a client's request lacks it.
        """
        vid = state.vid
        known = self._states.get(vid)
        if known is None and vid in self.spent:
            return
        if state.parent_vid not in self._states and state.parent_vid in self.spent:
            state = replace(state, parent_vid=self.spent.unspent(state.parent_vid))
        if known is not None and known.name and not state.name and not state.deleted:
            state = replace(state, name=known.name, snap_id=known.snap_id)
        if known is not None and known.revision > state.revision:
            state = _with_scheme(state, known)
        if known is not None and known.unit_shift and not (state.unit_shift or exact_unit):
            same = (known.revision, known.copy_policy) == (state.revision, state.copy_policy)
            state = replace(state, unit_shift=known.unit_shift) if same else state
        if vid in self.anchors and state.anchor != self.anchors[vid]:
            state = replace(state, anchor=self.anchors[vid])  # objects have been placed by it
        elif state.anchor and vid not in self.anchors:
            self.anchors[vid] = state.anchor
            self.edition = object()
        if state.disk_class:
            self.placing.classes.setdefault(state.anchor or vid, state.disk_class)
        if state.disk_class != (first := self.placing.first_class(vid)):
            state = replace(state, disk_class=first)  # as the anchor
        if state.origins and not self.placing.origins_of(vid):
            self.placing.origins[state.anchor or vid] = state.origins
            self.edition = object()
        if state.origins != (origins := self.placing.origins_of(vid)):
            state = replace(state, origins=origins)
        if known is None or known.unlocked() != state.unlocked():
            self.touched.add(vid)
        self._families.put(state)
        (self._tombstones.add if state.deleted else self._tombstones.discard)(vid)
        if state.lock_state is not LockState.UNLOCKED:
            self._locked.add(vid)
            self.abandoned.pop(vid, None)
        else:
            self._locked.discard(vid)
        scheme = (state.copies, state.copy_policy, state.block_size_shift, state.unit_shift)
        if self.schemes.get(vid) != scheme or state.snapshot != (vid in self.snapshots):
            self.edition = object()
        self.schemes[vid] = scheme
        self.policies.add(state.copy_policy)
        self.widths.add(state.copies)
        self.shift_max = max(self.shift_max, min(state.block_size_shift, BLOCK_SIZE_SHIFT_MAX))
        if state.snapshot:
            self.snapshots.add(vid)
        else:
            self.snapshots.discard(vid)

    def use(self, vid: int) -> None:
        """Marks the vid as used."""
        self.in_use.add(vid)

    def make(self, vid: int) -> None:
        """Gives the vid to a new volume, unless it is in use already."""
        if vid not in self.in_use:
            self.in_use.add(vid)
            self.born.add(vid)

    def mark_deleted(self, vid: int) -> None:
        """Marks the volume as deleted, in both bitmaps and in its state."""
        self.in_use.add(vid)
        self.deleted.add(vid)
        state = self._states.get(vid)
        if state is not None and not state.deleted:
            self.put(replace(state, deleted=True, name=b"", snap_id=0))

    def learn(self, vid: int, header: InodeHeader) -> None:
        """Completes a state without a name from the volume's inode.

        A client that loads snapshots announces neither their names nor that they are snapshots.
        """
        if not self._name(vid, header.name, header.snap_id):
            return
        # A snapshot that is being taken may still be undone.
        if header.is_snapshot and not self.is_retiring(vid):
            self.put(replace(self._states[vid], snapshot=True))

    def _name(self, vid: int, name: bytes, snap_id: int) -> bool:
        """Gives the volume this name unless it has one, and returns whether it did."""
        state = self._states.get(vid)
        if state is not None and name and not state.name and not state.deleted:
            self._families.put(replace(state, name=name, snap_id=snap_id))
            self.touched.add(vid)
            return True
        return False

    def forget(self, vid: int) -> None:
        """Forgets ``vid``, which is then free again."""
        self.in_use.discard(vid)
        self.deleted.discard(vid)
        self._families.pop(vid)
        self._drop(vid)

    def is_dispensable(self, vid: int) -> bool:
        """Whether the volume's deletion has ended, and it is not the root of a family."""
        if vid not in self._tombstones or vid in self.going:
            return False
        return bool(self._states[vid].parent_vid) or not self.children(vid)

    def spend(self, records: Sequence[SpentId]) -> None:
        """Drops the states of these deleted volumes for ever."""
        self.touched_pages.update(self.spent.add(records))
        for vid, *_ in records:
            self._families.splice(vid)
            self._drop(vid)

    def restore_spent(self, spent: SpentIds) -> None:
        """Takes the spent vids from the metadata, which overrules the inodes of a host that has missed a deletion."""
        self.spent = spent
        for vids in spent.ranges():
            self.in_use.add_range(vids)
            self.deleted.add_range(vids)
        for vid in [vid for vid in self._states if vid in spent]:
            self._families.splice(vid)
            self._drop(vid)
            self.half_done.pop(vid, None)
        for state in [state for state in self._states.values() if state.parent_vid in spent]:
            self.put(state)

    def _drop(self, vid: int) -> None:
        """Removes a vid that has lost its state from all indexes."""
        self.born.discard(vid)
        self.going.pop(vid, None)
        self.abandoned.pop(vid, None)
        self.touched.add(vid)
        self._tombstones.discard(vid)
        self._locked.discard(vid)
        self.edition = object()
        self.schemes.pop(vid, None)
        self.anchors.pop(vid, None)
        self.placing.classes.pop(vid, None)
        self.placing.origins.pop(vid, None)
        self.snapshots.discard(vid)

    def clear(self) -> None:
        """Forgets all volumes, for a format."""
        self.born.clear()
        self.guessed.clear()
        self.going.clear()
        self.in_use.clear()
        self.deleted.clear()
        self.spent = SpentIds()
        self.touched_pages.clear()
        self._tombstones.clear()
        self.abandoned.clear()
        self._families.clear()
        self._locked.clear()
        self.edition = object()
        self.schemes.clear()
        self.anchors.clear()
        self.placing.classes.clear()
        self.placing.origins.clear()
        self.policies.clear()
        self.widths.clear()
        self.shift_max = 0
        self.snapshots.clear()

    def merge(self, states: Iterable[VdiState], *, revisions: bool = True) -> None:
        """Adds the states that another sheep knows.

        A volume that is known, deleted or a snapshot on either sheep is so afterwards. A volume that is already known
        keeps its scheme, lock and name. A lock that only the other sheep knows has ended with its owner's membership,
        but the owner may take it again.

        :param revisions: a higher revision brings its scheme along.
        """
        for theirs in sorted(states, key=lambda state: state.vid):
            vid = theirs.vid
            self.in_use.add(vid)
            ours = self._states.get(vid)
            if ours is None and vid in self.spent:
                continue
            if ours is None:
                self.put(theirs.unlocked())
                if theirs.owner is not None:
                    self.abandoned[vid] = theirs.owner
            else:
                if revisions and theirs.revision > ours.revision:
                    self.put(ours := _with_scheme(ours, theirs))
                self._name(vid, theirs.name, theirs.snap_id)
                # A named state has its class and origins. Theirs may be of an interrupted creation with the same vid.
                origins = ours.origins or (() if ours.name else theirs.origins)
                disk_class = ours.disk_class or ("" if ours.name else theirs.disk_class)
                placed = (theirs.anchor and not ours.anchor) or disk_class != ours.disk_class or origins != ours.origins
                if placed or (theirs.snapshot and not ours.snapshot):
                    snapshot = ours.snapshot or theirs.snapshot
                    self.put(
                        replace(ours, snapshot=snapshot, anchor=theirs.anchor, disk_class=disk_class, origins=origins)
                    )
            if theirs.deleted:
                self.mark_deleted(vid)

    def drop_node(self, node: NodeId) -> None:
        """Releases the locks of a node that has left."""
        for state in self.with_locks():
            changed = state.without_node(node)
            if changed is not state:
                self.put(changed)
                if state.owner == node:
                    self.abandoned[state.vid] = node

    def with_locks(self) -> list[VdiState]:
        """The states of the volumes that are locked, ordered by vid."""
        return [self._states[vid] for vid in sorted(self._locked)]

    def return_node(self, node: NodeId, locks: Iterable[tuple[int, VdiState]]) -> None:
        """Gives a returning node its locks back, except for volumes that another node has locked since.

        :param locks: the locks that it claims: the current vid, and the state as the node knows it.
        """
        for vid, theirs in locks:
            state = self._states.get(vid)
            if state is None or state.deleted:
                continue
            if theirs.owner == node and self.abandoned.get(vid) == node:
                self.put(state.lock(node, LockType.NORMAL))
            elif theirs.participant(node) is not None:
                self.put(state.rejoined(node))
        self.abandoned = {vid: owner for vid, owner in self.abandoned.items() if owner != node}

    def move_lock(self, source: int, target: int) -> bool:
        """Moves the normal lock of ``source`` to ``target``, even if its owner has left.

        Returns whether there was one.
        """
        former, heir = self._states.get(source), self._states.get(target)
        if former is None or heir is None:
            return False
        if former.lock_state is LockState.LOCKED:
            self.put(replace(heir, lock_state=LockState.LOCKED, owner=former.owner))
            self.put(former.unlocked())
            return True
        if source in self.abandoned:
            self.abandoned[target] = self.abandoned.pop(source)
            return True
        return False

    # ---- families

    def children(self, vid: int) -> set[int]:
        """The vids of the volume's children, including deleted ones."""
        return self._families.children(vid)

    def may_live_on(self, vid: int) -> bool:
        """Whether the volume or one that descends from it is not deleted; also if that cannot be ruled out."""
        return self._families.may_live_on(vid)

    def living(self, vid: int, past: Container[int] = ()) -> Iterator[int]:
        """Those volumes, the nearest first, without the descendants of those that are in ``past`` by then."""
        return self._families.living(vid, past)

    def heirs(self, vids: Iterable[int]) -> set[int]:
        """The volumes whose maps may name objects of these: their descendants that are living, or not freed yet."""
        return {one for one in self._families.descendants(vids) if one not in self._tombstones or one in self.going}

    def possible_ancestors(self, vid: int, among: Set[int]) -> set[int]:
        """Those of the vids that the volume descends from; all of them if one of its ancestors is unknown."""
        line: set[int] = set()
        while vid and vid not in line:
            if (known := self._states.get(vid)) is None:
                return set(among)
            line.add(vid)
            vid = known.parent_vid
        return line.intersection(among)

    def inherited(self, vid: int) -> set[int]:
        """The deleted ancestors whose objects only this volume and its descendants can still name."""
        found: set[int] = set()
        child = self.get(vid)
        while child is not None and (parent := self.get(child.parent_vid)) is not None and parent.vid not in found:
            if not parent.deleted or any(one != child.vid for one in self.living(parent.vid, (child.vid,))):
                break
            found.add(parent.vid)
            child = parent
        return found

    def dead_families(self) -> list[int]:
        """All vids, ascending, of the families whose members are all deleted and freed."""
        families = self._families.extinct()
        return sorted(vid for family in families if self.going.keys().isdisjoint(family) for vid in family)
