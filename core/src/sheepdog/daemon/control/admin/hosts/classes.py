"""Puts disk classes into use, and moves volumes between them (docs/move.md).

A cluster records a class only when a volume first needs it, so one that uses none has no trace of them. A move is one
entry in the next epoch, and recovery does the work. The old shards stay as stale ones until that epoch is clean, so no
object has less redundancy at any time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace

from sheepdog.contracts.modules.volumes import Sizes
from sheepdog.daemon.control.admin.hosts.class_maps import ClassMaps
from sheepdog.daemon.control.admin.hosts.class_moves import ClassMoves
from sheepdog.daemon.control.admin.hosts.survey import Surveyor
from sheepdog.daemon.control.admin.room import Room
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.coverage import class_widths
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend
from sheepdog.errors import InvalidParameters, RequestError
from sheepdog.model.capacity import FULL, SpacePlan, shares
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.disk_classes import ANY, CLASSES_MAX, MOVED_MAX, ClassMap, Move, class_name
from sheepdog.model.jobs import BY_OPERATOR, REPLACED
from sheepdog.model.node import NodeId
from sheepdog.model.plural import plural
from sheepdog.model.policy import data_shards
from sheepdog.model.settings import REMOVED
from sheepdog.model.survey import Survey
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.refusals import expect_vid, unsafe
from sheepdog.wire import commands
from sheepdog.wire.results import Result

ATTEMPTS = 10  # of a change, while other epochs come first
ORIGINS_TOLD_MAX = 4096  # clones in one answer, of up to 41 bytes each
MOVES_TOLD_MAX = 100


@dataclass(eq=False, repr=False)
class DiskClasses:
    """Serves ``move`` and ``classes``, and checks the class of new volumes."""

    _vdis: Vdis
    _maps: ClassMaps
    _surveyor: Surveyor
    _backend: Backend
    _room: Room

    def __post_init__(self) -> None:
        self._state = self._vdis.state
        self._moves = ClassMoves(self._vdis, self._backend, self.cancel_move)

    def facts(self) -> Fields:
        """For health.

        ``disk_classes``: path -> class; ``class_sizes``: class -> recorded bytes here; ``class_zones``: class -> the
        zones that it has, and those that its volumes need; ``moves``: epoch, volume name and class of each move that
        has not finished.
        """
        state = self._state
        return {
            "disk_classes": dict(state.disk_classes),
            "class_sizes": self._maps.own_sizes(),
            "class_zones": {name: (state.ring.of_class(name).zones, n) for name, n in class_widths(state).items()},
            "moves": sorted(self._moves.unfinished().values())[:MOVES_TOLD_MAX],
        }

    async def list_classes(self, command: commands.Classes) -> Fields:
        if command.epoch is not None:
            ring = await self._vdis.membership.epoch_ring(command.epoch)
            return {"map": b"" if ring is None else ring.classes.pack()}
        table, found = self._state.vdis, dict[str, bytearray]()
        if command.origins_from is not None:
            first = command.origins_from
            clones = sorted(anchor for anchor in table.placing.origins if anchor >= first)[:ORIGINS_TOLD_MAX]
            return {"origins": [[anchor, *table.placing.origins[anchor]] for anchor in clones]}
        for anchor, name in table.placing.classes.items():
            if table.may_live_on(anchor):
                found.setdefault(name, bytearray()).extend(anchor.to_bytes(3, "little"))
        return {"classes": found}

    async def use(self, name: str, zones: int) -> None:
        """Prepares the class for a volume that needs so many zones. The caller holds the cluster-wide lock.

        :raises InvalidParameters: the class has too few zones, or the cluster cannot have classes.
        """
        ring = self._state.ring
        if name not in ring.classes.sizes or ring.of_class(name).zones < zones:
            await self._change(lambda survey: self._with_class(survey, name, zones))

    async def move(self, command: commands.Move) -> Fields:
        name, volume = class_name(command.disk_class), command.name
        self._check_cluster()
        sizes = await self._room.sizes([known.vid for known in self._family(volume, 0)])
        async with self._vdis.sequencer.exclusive() as lock:
            vid, _ = (await self._vdis.lookup(lock, volume)).found()
            expect_vid(command.vid, vid)
            anchors = await self._move_family(self._family(volume, vid), vid, name, sizes)
        await self._vdis.barrier.wait()
        return self._job(anchors)

    async def plan(self, command: commands.PlanMove) -> Fields:
        name, volume = class_name(command.disk_class), command.name
        self._check_cluster()
        vid, _ = await self._vdis.find(volume, b"", 0)
        expect_vid(command.vid, vid)
        family, survey = self._family(volume, vid), await self._surveyor.survey()
        await self._with_class(survey, name, max(known.copies for known in family))
        sizes = await self._room.sizes([known.vid for known in family])
        return asdict(await self._check_room(survey, self._state.class_of(vid), name, family, sizes))

    async def cancel_move(self, volume: bytes, vid: int) -> Fields | None:
        """Moves the volume back if it is on its way to another class. The caller holds the cluster-wide lock.

        Returns the answer of that move with its ``class``, or ``None`` if there was nothing to cancel.
        """
        former = await self._former_class(vid)
        if former == self._state.class_of(vid):
            return None
        anchors = await self._move_family(self._family(volume, vid), vid, former, {}, BY_OPERATOR)
        return self._job(anchors) | {"class": former}

    async def _former_class(self, vid: int) -> str:
        """The class in the last clean epoch, on whose disks the volume still has its shards."""
        ring = await self._vdis.membership.epoch_ring(self._backend.recovery.clean_epoch)
        return self._state.vdis.placing.class_of(ring or self._state.ring, vid)

    def _family(self, volume: bytes, vid: int) -> list[VdiState]:
        table = self._state.vdis
        found = {known.vid: known for known in (*table.named(volume), table.get(vid)) if known is not None}
        return [found[number] for number in sorted(found)]

    async def _move_family(
        self, family: list[VdiState], vid: int, name: str, sizes: Mapping[int, Sizes], why: str = REPLACED
    ) -> set[int]:
        """Returns the anchors. The way back from an unfinished move needs no room, and is never refused.

        :param why: the reason to record for an unfinished move that this one ends.
        """
        anchors = set(self._anchors(family))
        back = name == await self._former_class(vid) != self._state.class_of(vid)

        async def moved(survey: Survey) -> ClassMap:
            classes = survey.ring.classes
            if not back or (name and name not in classes.sizes):
                classes = await self._with_class(survey, name, max(known.copies for known in family))
                await self._check_room(survey, self._state.class_of(vid), name, family, sizes)
            return self._with_move(classes, anchors, Move(name, survey.epoch + 1), survey.clean_epoch)

        if any(self._state.class_of(anchor) != name for anchor in anchors):
            async with self._moves.recorded(why):
                await self._change(moved)
        return anchors

    def _job(self, anchors: set[int]) -> Fields:
        moves = self._state.ring.classes.moved
        epoch = max((moves[anchor].epoch for anchor in anchors if anchor in moves), default=0)
        return {"epoch": epoch, "finished": epoch <= self._backend.recovery.clean_epoch}

    def _anchors(self, family: list[VdiState]) -> Iterator[int]:
        """Of a volume and its snapshots, and of deleted ancestors whose data no other volume can use."""
        table, vids = self._state.vdis, {known.vid for known in family}
        seen: set[int] = set()
        for first in family:
            known: VdiState | None = first
            while known is not None and known.vid not in seen:
                anchor = known.anchor or known.vid
                if known.vid not in vids and not known.anchor and not vids.issuperset(table.living(anchor)):
                    break
                if known.vid in vids or not known.anchor:
                    yield anchor
                seen.add(known.vid)
                known = table.get(known.parent_vid)

    async def _change(self, make: Callable[[Survey], Awaitable[ClassMap]]) -> None:
        self._check_cluster()
        for left in reversed(range(ATTEMPTS)):
            survey = await self._surveyor.survey()
            classes = await make(survey)
            try:
                if classes != survey.ring.classes:
                    await self._maps.change(survey.epoch, classes)
                return
            except RequestError as error:
                if error.result != Result.AGAIN or not left:
                    raise

    def _check_cluster(self) -> None:
        if not self._state.thin:
            raise InvalidParameters("a classic cluster has no disk classes; 'dog cluster thin convert' converts it")
        if ClusterFlag.RECYCLE_VID in self._state.flags:
            raise InvalidParameters("a cluster that was formatted to recycle volume ids (-R) has no disk classes")

    async def _with_class(self, survey: Survey, name: str, zones: int) -> ClassMap:
        """The classes of the surveyed epoch with that one. A new class replaces those that no volume uses."""
        classes = survey.ring.classes
        if not name:
            return classes
        sizes = {**classes.sizes.get(name, {}), **survey.class_sizes(name)}
        await self._check_zones(survey, name, sizes, zones)
        if name in classes.sizes:
            return classes
        table = self._state.vdis
        anchors = table.placing.classes.keys() | classes.moved.keys()
        used = {self._state.class_of(anchor) for anchor in anchors if table.may_live_on(anchor)}
        kept = {other: its for other, its in classes.sizes.items() if other in used}
        if len(kept) >= CLASSES_MAX:
            raise InvalidParameters(f"volumes can be in at most {CLASSES_MAX} disk classes: {', '.join(sorted(kept))}")
        return replace(classes, sizes={**kept, name: sizes})

    async def _check_zones(self, survey: Survey, name: str, sizes: Mapping[str, int], zones: int) -> None:
        """A host that is down counts until it is removed, so that a reboot does not keep volumes from being made."""
        found = {node.zone for node in survey.ring.storage if sizes.get(node.id.text)}
        if len(found) < zones:
            gone = self._vdis.settings.of(REMOVED)
            for node in (await self._surveyor.known_nodes()).values():
                if sizes.get(node.id.text) and not node.drain_zones and node.id.text.encode() not in gone:
                    found.add(node.zone)
        if not found:
            others = ", ".join(survey.class_names)
            advice = f"the disks have the classes {others}" if others else "name classes with 'sheep --disk-class'"
            raise InvalidParameters(f"no disk has the class {name}; {advice}")
        if len(found) < zones:
            raise InvalidParameters(
                f"the volume needs {plural(zones, 'zone')}, and the disk class {name} has {len(found)}; add such "
                "disks on more hosts, or choose less redundancy"
            )

    async def _check_room(
        self, survey: Survey, source: str, target: str, family: list[VdiState], sizes: Mapping[int, Sizes]
    ) -> SpacePlan:
        """Checks that the target's disks can take the volume and its snapshots, apart from what they already have."""
        stored, exact = _stored_bytes(family, sizes), all(one.exact for one in sizes.values())
        advice = (
            "add disks or hosts first" if exact else "that counts whole objects; add disks, or retry after recovery"
        )
        before, later, width = survey.of_class(source), survey.of_class(target), self._state.copies
        _ = before.ring.places, later.ring.places  # computed here, so that the worker thread only reads the rings
        had, has = await self._backend.executor.run(lambda: (shares(before.ring, width), shares(later.ring, width)))

        def staying(node: NodeId) -> float:
            disks: dict[str, tuple[int, int]] = before.health[node]["disks"]
            both = sum(size for path, (size, _) in disks.items() if path in later.health[node]["disks"])
            return had.get(node, 0.0) * both / max(sum(size for size, _ in disks.values()), 1)

        needed, fullest = 0.0, (0.0, self._state.me.id.text)
        for node, space in later.space.items():
            more = max(stored * (has.get(node, 0.0) - staying(node)), 0)
            fill = (space.used + more) / max(space.size, 1)
            needed, fullest = needed + more, max(fullest, (fill, node.text))
            if more > 0 and fill > FULL:
                raise unsafe(
                    f"the disks of class {target or ANY} on {node.text} would be {fill * 100:.0f} % full, and the "
                    f"limit is {FULL * 100:.0f} %; {advice}"
                )
        return SpacePlan(int(needed), fullest[1], fullest[0], exact)

    def _with_move(self, classes: ClassMap, anchors: set[int], move: Move, clean_epoch: int) -> ClassMap:
        """Adds a move, and drops those of deleted volumes and of volumes that are back in their first class."""
        table = self._state.vdis
        moved = {
            anchor: its
            for anchor, its in classes.moved.items()
            if table.may_live_on(anchor)
            and (its.epoch > clean_epoch or its.disk_class != table.placing.first_class(anchor))
        } | dict.fromkeys(anchors, move)
        if len(moved) > MOVED_MAX:
            raise InvalidParameters(
                f"at most {MOVED_MAX} volumes can be outside the class that they were created in; copy this one with "
                "'dog vdi export' and 'dog vdi import --class'"
            )
        return replace(classes, moved=moved)


def _stored_bytes(family: list[VdiState], figures: Mapping[int, Sizes]) -> float:
    """The space that a volume and its snapshots take with their redundancy, as far as the figures tell."""
    spaces = [figures[known.vid] for known in family if known.vid in figures]
    size = sum(space.exclusive for space in spaces)
    if not any(known.parent_vid and not known.anchor for known in family):  # else the data may be another volume's
        size = max([size, *(space.real for space in spaces)])
    stretch: float = min(one.copies / (data_shards(one.copy_policy) if one.copy_policy else 1) for one in family)
    return size * stretch
