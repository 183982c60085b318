"""Takes, lists, compares, clones and deletes snapshots, and rolls volumes back to them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from sheepdog.errors import InvalidParameters, TagNotFound, VdiNotFound
from sheepdog.management.base import (
    ATTEMPTS_MAX,
    PAGE_ITEMS,
    PAGE_ITEMS_MAX,
    Target,
    all_pages,
    volume_name,
)
from sheepdog.management.errors import Changed, Incomplete
from sheepdog.management.jobs import freeing_job
from sheepdog.management.records import (
    ById,
    Extent,
    Fields,
    Job,
    Page,
    Rollback,
    Snapshot,
    SnapshotRef,
    Volume,
    VolumeRef,
    snapshot_of,
    volume_of,
)
from sheepdog.management.volumes import VolumeOperations, checked_size
from sheepdog.model.arguments import listed
from sheepdog.model.settings import DETAILS, INCOMPLETE, STREAM_RESTORE
from sheepdog.model.snapshot_diff import ChangedRange, extend_merged
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands

GROUP_MAX = 256


class SnapshotOperations(VolumeOperations):
    """The operations on snapshots."""

    async def take_snapshot(self, volume: VolumeRef, tag: str, *, exclusive: bool = False) -> Snapshot:
        """Takes a snapshot of a volume, and returns it. If the volume has a snapshot with that tag, returns that one.

        :param tag: not a number. With an empty tag, each call and each retry takes another snapshot.
        :param exclusive: refuses a tag that is in use.
        :raises VdiExists: the tag is in use, and ``exclusive`` is set.
        :raises QuotaExceeded: the scope has no room for it.
        """
        return (await self.take_group_snapshot([volume], tag, exclusive=exclusive))[0]

    async def take_group_snapshot(
        self, volumes: Sequence[VolumeRef], tag: str, *, exclusive: bool = False
    ) -> list[Snapshot]:
        """Takes crash-consistent snapshots of 1 to 256 volumes, all or none, and returns them in the same order.

        If all volumes have a snapshot with that tag, returns those.

        :raises VdiExists: only some of them have one, or ``exclusive`` is set and one has.
        """
        if tag.isascii() and tag.isdigit():
            raise InvalidParameters("Please specify a non-integer value for a snapshot tag name")
        volumes = listed(volumes)
        if not 0 < len(volumes) <= GROUP_MAX:
            raise InvalidParameters(f"a group snapshot takes 1 to {GROUP_MAX} volumes, not {len(volumes)}")
        command = commands.Take(tag=encode_name(tag), exclusive=exclusive)
        for _ in range(ATTEMPTS_MAX):
            # The sheep compares ids here, not vids, so that snapshots by other operators cause no retries.
            command.volumes = [await self._name_and_id(volume) for volume in volumes]
            with suppress(Changed):
                return list(map(snapshot_of, (await self._scoped_order(command))["rows"]))
        raise Changed("other operations keep renaming the volumes; try again")

    async def _name_and_id(self, volume: VolumeRef) -> list[bytes | str]:
        if isinstance(volume, str):
            return [volume_name(volume), ""]
        target = await self._find_volume(volume)
        return [target.name, target.id]

    async def get_snapshot(self, snapshot: SnapshotRef) -> Snapshot:
        """Returns a snapshot.

        :raises TagNotFound: there is no such snapshot. Every operation that takes a snapshot can raise this.
        :raises VdiNotFound: nothing has the name of the volume, not even a snapshot.
        """
        return snapshot_of(await self._snapshot_row(snapshot))

    async def list_snapshots(self, volume: VolumeRef | None = None, *, tag: str = "") -> list[Snapshot]:
        """Returns all snapshots, or those of one volume, ordered by the volume's name and then by number.

        The name of a deleted volume lists the snapshots that it has left.

        :param tag: only those with this tag. A node reads all snapshots for its first such call.
        """
        which = {} if volume is None else {"name": (await self._name_and_id(volume))[0]}
        which["tag"] = encode_name(tag)
        return await all_pages(lambda after: self._page(snapshot_of, after, PAGE_ITEMS_MAX, snapshots=True, **which))

    async def page_of_snapshots(
        self, volume: VolumeRef | None = None, *, after: str | None = None, limit: int = PAGE_ITEMS
    ) -> Page[Snapshot]:
        """Returns a part of ``list_snapshots``: at most ``limit`` snapshots, 1 to 1000, behind the page ``after``."""
        which = {} if volume is None else {"name": (await self._name_and_id(volume))[0]}
        return await self._page(snapshot_of, after, limit, snapshots=True, **which)

    async def clone_snapshot(
        self,
        snapshot: SnapshotRef,
        name: str,
        *,
        size_bytes: int = 0,
        labels: Mapping[str, str] | None = None,
        exclusive: bool = False,
        disk_class: str | None = None,
    ) -> Volume:
        """Creates a volume that shares its data with a snapshot, and returns it.

        If the volume of that name is such a clone and has no snapshot yet, returns that one.

        :param size_bytes: at least the size of the snapshot, which is the default.
        :param exclusive: refuses every existing volume.
        :param disk_class: for what the clone writes; by default that of the snapshot, and empty for any disk.
        :raises VdiExists: another volume has the name.
        :raises QuotaExceeded: the scope has no room for it.
        """
        command = commands.Clone(size=checked_size(size_bytes), exclusive=exclusive)
        self._name_new(command, name, labels, disk_class)

        async def clone(target: Target) -> Fields:
            command.snapshot = target.id
            return await self._scoped_order(command)

        return volume_of(await self._with_snapshot(snapshot, clone))

    async def roll_back(
        self, snapshot: SnapshotRef, *, force: bool = False, vid: int = 0, batch: int = 0, pause_s: float = 0.0
    ) -> Rollback:
        """Rolls a volume back to one of its snapshots, and discards what was written since its newest snapshot.

        All snapshots stay. A volume that was deleted exists again, with a new id. The other parameters are those of
        ``delete_volume``. Pass ``vid`` if the call may be repeated after a guest has started.

        :raises VdiLocked: a client has the volume open.
        :raises Incomplete: the volume is being filled.
        :raises Changed: the volume has another vid than the given one.
        """
        command = commands.Rollback(force=force, batch=batch, pause=round(1000 * pause_s))

        async def roll_back(target: Target) -> Rollback:
            async def replace(working: Target) -> Fields:
                command.name, command.id, command.tag = target.name, target.number, target.tag
                command.base, command.vid = target.vid, vid or working.vid
                return await self._scoped_order(command)

            note = await self._interrupted_restore(target.name)
            try:
                answer = await self._with_volume(decode_name(target.name), replace)
            except VdiNotFound:
                if self._scope.restricted:
                    raise  # a new volume would bypass the quota
                answer = await replace(Target(target.name, 0))
            if note:
                expected, changes = [[target.name, None, note]], [[INCOMPLETE, target.name, None, None]]
                await self._scoped_order(commands.If(expect=expected, changes=changes))
            return Rollback(answer["vid"], answer.get("keys") == "snapshot", freeing_job(answer["gone"]))

        return await self._with_snapshot(snapshot, roll_back)

    async def _interrupted_restore(self, name: bytes) -> str:
        """Returns the note that ``dog vdi restore`` has left on a volume, which a rollback removes; or nothing."""
        _, note = (await self._settings(INCOMPLETE, name)).get(name, (0, ""))
        if note and not note.startswith(STREAM_RESTORE):
            raise Incomplete(f"it {note.partition(DETAILS)[0]}")
        return note

    async def delete_snapshot(
        self,
        snapshot: SnapshotRef,
        *,
        force: bool = False,
        missing_ok: bool = True,
        batch: int = 0,
        pause_s: float = 0.0,
    ) -> Job:
        """Deletes a snapshot, and returns the job that frees its space. Its clones keep their data.

        The parameters and errors are those of ``delete_volume``.
        """
        with suppress(*[VdiNotFound, TagNotFound] * missing_ok):
            return freeing_job(
                await self._with_snapshot(snapshot, lambda one: self._delete(one, force, batch, pause_s))
            )
        return freeing_job()

    async def snapshot_users(self, snapshot: SnapshotRef) -> list[str]:
        """Describes up to ten clients that have the snapshot open on any node."""
        return await self._with_snapshot(snapshot, self._users)

    async def changed_blocks(self, snapshot: SnapshotRef, base: SnapshotRef) -> list[Extent]:
        """Returns the ranges of a snapshot that may differ from a base, in ascending order, without reading data.

        Outside them, the two snapshots have the same bytes. An encrypted volume needs no passphrase.
        """
        new, old = ById((await self.get_snapshot(snapshot)).id), ById((await self.get_snapshot(base)).id)
        ranges: list[ChangedRange] = []
        for one in await all_pages(lambda after: self.page_of_changed_blocks(new, old, after=after)):
            extend_merged(ranges, [ChangedRange(one.offset, one.length, one.zero)])
        return [Extent(*one) for one in ranges]

    async def page_of_changed_blocks(
        self, snapshot: SnapshotRef, base: SnapshotRef, *, after: str | None = None
    ) -> Page[Extent]:
        """Returns a part of ``changed_blocks``. A page that is not the last can be empty."""
        if after is not None and not (after.isascii() and after.isdecimal() and len(after) < 19):
            raise InvalidParameters(f"{after!r:.40} is not the 'next' of a page")
        new, old = [(await self._snapshot_row(one))["identity"] for one in (snapshot, base)]
        answer = await self._scoped_order(commands.Changes(snapshot=new, base=old, offset=int(after or 0)))
        return Page([Extent(*one) for one in answer["ranges"]], str(answer["next"]) if answer["next"] else None)
