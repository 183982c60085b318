"""Checks whether the disks have room for some work, and pauses that work while a disk is crowded (docs/jobs.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass

from sheepdog.contracts.modules.volumes import Sizes
from sheepdog.contracts.overview import VolumeSpace
from sheepdog.contracts.services import Clock, Executor
from sheepdog.daemon.control.admin.headers import VolumeHeaders
from sheepdog.daemon.control.admin.hosts.survey import Surveyor
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, InvalidParameters, StoreFull
from sheepdog.model.capacity import CROWDED, SpacePlan, headroom, shares, stretch
from sheepdog.model.disk_classes import class_name
from sheepdog.model.inode import InodeHeader
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.sizes import format_size
from sheepdog.model.survey import Survey
from sheepdog.toolkit.refusals import unsafe
from sheepdog.wire import commands

MEASURE_S = 5.0
GRANT_S = 5.0  # for so long a check of the disks is valid

Measure = Callable[[float], Awaitable[Mapping[int, VolumeSpace]]]


@dataclass(eq=False, repr=False)
class Room:
    """Serves ``plan-copy`` and ``headroom``, and answers the same questions for moves."""

    _state: SheepState
    _surveyor: Surveyor
    _measure: Measure
    _headers: VolumeHeaders
    _header_of: Callable[[int], Awaitable[InodeHeader]]
    _executor: Executor
    _clock: Clock

    def __post_init__(self) -> None:
        self._grants: dict[str, tuple[int, float]] = {}  # by class: the bytes that are left, and until when

    async def sizes(self, vids: Sequence[int]) -> dict[int, Sizes]:
        """Of these volumes and snapshots. One whose objects cannot be counted now counts with its whole size.

        :raises SheepdogError: an inode cannot be read.
        """
        figures, listed, found = await self._measure(MEASURE_S), await self._headers.read(vids), {}
        for vid in vids:
            one = listed.get(vid)
            header = await self._header_of(vid) if one is None else one.header
            own, shared = header.objects, 0
            if one is not None and one.own is not None:
                own, shared = one.own, one.shared or 0
            inherited, shift = shared / max(own + shared, 1), header.block_size_shift
            if (space := figures.get(vid)) is not None:
                found[vid] = Sizes(space.real_bytes, space.exclusive_bytes or 0, inherited, True)
            else:
                found[vid] = Sizes(own + shared << shift, own << shift, inherited, bool(one) and not self._state.thin)
        return found

    async def plan(self, needed: float, disk_class: str, *, exact: bool = True) -> SpacePlan:
        """How full the disks of the class would be with so many more bytes, which include all replicas or shards.

        :raises RequestError: HALT, a node would be crowded.
        """
        survey = await self._survey(disk_class)
        _ = survey.ring.places  # computed here, so that the worker thread only reads the ring
        spread = await self._executor.run(lambda: shares(survey.ring, self._state.copies))
        fills = {
            node.text: (space.used + needed * spread[node]) / max(space.size, 1)
            for node, space in survey.space.items()
            if node in spread
        }
        node, fill = max(fills.items(), key=lambda one: one[1], default=(self._state.me.id.text, 0.0))
        if needed and fill > CROWDED:
            whose = f" of class {survey.disk_class}" if survey.disk_class else ""
            raise unsafe(
                f"this needs {'' if exact else 'up to '}{format_size(int(needed))}; the disks{whose} of {node} would "
                f"be {fill * 100:.0f} % full, and the limit is {CROWDED * 100:.0f} %; add disks or hosts, or delete "
                "snapshots first"
            )
        return SpacePlan(int(needed), node, fill, exact)

    async def take(self, size_bytes: int, disk_class: str) -> None:
        """Accounts for a write of background work.

        :raises StoreFull: a disk of the class is crowded, so the work has to wait.
        """
        left, until = self._grants.get(disk_class, (0, 0.0))
        if left < size_bytes or self._clock.monotonic() > until:
            room, crowded = await self._headroom(disk_class)
            if crowded:
                raise StoreFull(crowded)
            left, until = room // 2, self._clock.monotonic() + GRANT_S  # guests use the same room meanwhile
        self._grants[disk_class] = left - size_bytes, until

    async def _survey(self, disk_class: str) -> Survey:
        survey = await self._surveyor.survey()
        return survey.of_class(disk_class) if disk_class in survey.class_names else survey

    async def _headroom(self, disk_class: str) -> tuple[int, str]:
        """What the fullest disk that stores objects can take, and a sentence if that is nothing."""
        survey = await self._survey(disk_class)
        disks = [
            (headroom(size, free), node.id.text)
            for node in survey.ring.storage
            for path, (size, free) in survey.health.get(node.id, {}).get("disks", {}).items()
            if path != survey.health[node.id].get("draining_disk")
        ]
        room, node = min(disks, default=(0, ""))
        return max(room, 0), f"a disk of {node} is more than {CROWDED * 100:.0f} % full" if room < 0 else ""

    async def tell_headroom(self, command: commands.Headroom) -> Fields:
        room, crowded = await self._headroom(class_name(command.disk_class))
        return {"bytes": room, "crowded": crowded}

    async def plan_copy(self, command: commands.PlanCopy) -> Fields:
        state, text = self._state, command.redundancy
        try:
            wanted = CopyPolicy.parse(text) if text else CopyPolicy(state.copies, state.copy_policy)
        except ConfigError as error:
            raise InvalidParameters(str(error)) from None
        size, exact = command.size_bytes, not (state.thin and command.sparse)
        for sizes in (await self.sizes([vid])).values() if (vid := command.vid) else ():
            size, exact = size + sizes.real, exact and sizes.exact
        needed = size * stretch(wanted, state.ring.zones)
        return asdict(await self.plan(needed, class_name(command.disk_class), exact=exact))
