"""Decides whether a volume can get another redundancy or be flattened, and how much space that needs."""

from __future__ import annotations

from sheepdog.api import InvalidParameters, format_size, plural
from sheepdog.modules import (
    ClusterFlag,
    CopyPolicy,
    InodeHeader,
    ModuleContext,
    SpacePlan,
    replicas_between,
    stretch,
    subjects,
)

OBJECT_BYTES_MAX = 16 << 20  # of a volume that is moved to or from erasure coding; an object is encoded in memory


class MoveChecks:
    """The checks and space estimates for moves. They change nothing, and need no lock."""

    def __init__(self, context: ModuleContext) -> None:
        self._state = context.state
        self._settings = context.tables
        self._room = context.placement

    def redundancy(self, header: InodeHeader) -> CopyPolicy:
        """The redundancy of a working volume, with its stripe unit."""
        known = self._state.vdis.get(header.vdi_id)
        unit_shift = known.unit_shift if known is not None and header.copy_policy else 0
        return CopyPolicy(header.nr_copies, header.copy_policy, unit_shift)

    def check(self, header: InodeHeader, wanted: CopyPolicy, *, returns: bool = False) -> None:
        """:param returns: the move undoes an unfinished one, which is also possible while a host is down.
        :raises InvalidParameters: the volume cannot have this redundancy.
        """
        state = self._state
        if not state.thin:
            raise InvalidParameters("a classic cluster cannot move volumes; 'dog cluster thin convert' converts it")
        if state.flags & ClusterFlag.RECYCLE_VID:
            raise InvalidParameters("a cluster that was formatted with --recyclevid cannot move volumes")
        if header.is_hypervolume:
            raise InvalidParameters("a hypervolume cannot be moved; 'dog vdi alter-copy' changes its replica count")
        if wanted.policy and header.name in self._settings.of(subjects.CACHE):
            raise InvalidParameters(f"{subjects.REPLICATED_ONLY}; make it write-through with 'dog vdi cache' first")
        if (wanted.policy or header.copy_policy) and 1 << header.block_size_shift > OBJECT_BYTES_MAX:
            limit = format_size(OBJECT_BYTES_MAX)
            raise InvalidParameters(f"a move to or from erasure coding needs objects of at most {limit}")
        disk_class, draining = state.class_of(header.vdi_id), self._settings.of(subjects.DRAINING)
        ring = state.ring.of_class(disk_class) if disk_class else state.ring
        zones = len({node.zone for node in ring.storage if node.id.text.encode() not in draining})
        if zones < (wanted.data if returns else wanted.copies):
            whole = f"the disk class {disk_class}" if disk_class else "the cluster"
            raise InvalidParameters(
                f"redundancy {wanted} needs {plural(wanted.copies, 'zone')}, and {whole} has {zones} now; "
                "start or add hosts, or choose less redundancy"
            )

    async def plan(self, header: InodeHeader, wanted: CopyPolicy | None, disk_class: str | None = None) -> SpacePlan:
        """Estimates the space for a move to ``wanted``, or without that for a flatten.

        :param disk_class: in which the volume will be by then, if not in its present one.
        :raises RequestError: HALT, the disks have too little room.
        """
        state, vid = self._state, header.vdi_id
        family = state.vdis.named(header.name)
        sizes, zones = await self._room.sizes([one.vid for one in family]), state.ring.zones
        now = self.redundancy(header)
        size = max([sum(one.exclusive for one in sizes.values()), *(one.real for one in sizes.values())])
        # What the oldest generation of a clone has inherited is the parent's, and is copied.
        first = min(family, key=lambda one: one.snap_id, default=None)
        cloned = bool(first and first.parent_vid and (not first.anchor or state.vdis.placing.origins_of(vid)))
        parts = [sizes[one.vid] for one in family if one.vid in sizes and (one is first or one.vid == vid)]
        copied = min((one.real * one.inherited for one in parts), default=0) if cloned else 0
        needed = copied * stretch(wanted or now, zones)
        if wanted in (None, now) and state.thin and not now.policy:
            needed *= max(1 - now.copies / max(len(state.ring.storage), 1), 0)  # a node shares the blocks that it has
        if wanted is not None:
            forms = {now, self._form(header.parent_vdi_id, now)}
            forms.update(one.redundancy for one in family)
            needed += (size - copied) * max(_growth(form, wanted, zones) for form in forms)
        exact = all(one.exact for one in sizes.values())
        return await self._room.plan(needed, state.class_of(vid) if disk_class is None else disk_class, exact=exact)

    def _form(self, parent: int, default: CopyPolicy) -> CopyPolicy:
        """During a move, the data is in a deleted parent with the former redundancy."""
        known = self._state.vdis.get(parent)
        return known.redundancy if known is not None and known.deleted else default


def _growth(before: CopyPolicy, after: CopyPolicy, zones: int) -> float:
    """The most bytes that a move adds at any time, for each byte of a guest."""
    if before == after:
        return 0
    if not (before.policy or after.policy):
        return max(stretch(after, zones) - stretch(before, zones), 0)
    if before.policy and after.policy:
        return replicas_between([before], after).copies + max(stretch(after, zones) - stretch(before, zones), 0)
    return stretch(after, zones)
