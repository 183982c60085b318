"""Creates, lists, resizes, renames and deletes volumes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from sheepdog.errors import ConfigError, InvalidParameters, TagNotFound, VdiExists, VdiLocked, VdiNotFound
from sheepdog.management.base import PAGE_ITEMS, PAGE_ITEMS_MAX, Operations, Target, all_pages, volume_name
from sheepdog.management.errors import Changed, NotPermitted
from sheepdog.management.jobs import freeing_job
from sheepdog.management.records import Fields, Job, Page, Volume, VolumeRef, snapshot_of, volume_of
from sheepdog.model import labels as label_rules
from sheepdog.model.disk_classes import class_name
from sheepdog.model.limits import BLOCK_SIZE_SHIFT_MAX, BLOCK_SIZE_SHIFT_MIN, HYPERVOLUME_BYTES_MAX
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.shares import Share
from sheepdog.model.sizes import format_size
from sheepdog.model.temporary_snapshots import is_temporary
from sheepdog.model.texts import check_texts
from sheepdog.toolkit.volume_info import encode_name
from sheepdog.wire import commands


class VolumeOperations(Operations):
    """The operations on working volumes."""

    async def create_volume(
        self,
        name: str,
        size_bytes: int,
        *,
        redundancy: str = "",
        labels: Mapping[str, str] | None = None,
        write_back: bool = False,
        passphrase: bytes | str | None = None,
        object_bytes: int = 0,
        hyper: bool = False,
        exclusive: bool = False,
        disk_class: str = "",
    ) -> Volume:
        """Creates an empty volume, and returns it. If a volume of that name is as requested, returns that one.

        Its ``warning`` says so if the cluster has too few zones to write to it.

        :param redundancy: ``3`` for three replicas, ``4:2`` for an erasure code; by default that of the cluster.
        :param passphrase: encrypts the volume. It stays in this process. It needs the extra ``encryption``.
        :param object_bytes: a power of two from 1 MiB to 2 GiB; by default that of the cluster.
        :param hyper: allows sizes up to 16 PiB, but no snapshots.
        :param exclusive: refuses every existing volume, even one that is as requested.
        :param disk_class: keeps its data on the disks of this class, such as ``ssd``; by default any disk will do.
        :raises InvalidParameters: the class has too few zones, or the cluster is classic.
        :raises VdiExists: another volume has the name.
        :raises QuotaExceeded: the scope has no room for it.
        """
        policy = checked_redundancy(redundancy)
        command = commands.Create(
            size=checked_size(size_bytes), copies=policy.copies, policy=policy.policy, shift=_shift(object_bytes),
            hyper=hyper, write_back=write_back, exclusive=exclusive,
        )  # fmt: skip
        self._name_new(command, name, labels, disk_class or None)
        if passphrase is None:
            return volume_of(await self._scoped_order(command))
        from sheepdog.management import encryption

        check_texts(passphrase)
        passphrase = passphrase.encode() if isinstance(passphrase, str) else passphrase
        object_bytes = object_bytes or (await self._scoped_order(commands.Defaults()))["object"]
        command.luks = await self._channel.compute(partial(encryption.new_header, passphrase, object_bytes, os.urandom))
        row = await self._scoped_order(command)
        if "luks" in row and not await self._channel.compute(partial(encryption.opens, row["luks"], passphrase)):
            raise VdiExists(f"the volume {name} exists, and has another passphrase")
        return volume_of(row)

    def _name_new(
        self, command: commands.Making, name: str, labels: Mapping[str, str] | None, disk_class: str | None
    ) -> None:
        """The name, labels and class of a new volume, as the fields of a command."""
        wanted = {**self._scope.labels, **checked_labels(labels or {})}
        self._check_name(name)
        self._check_labels(wanted)
        command.name, command.labels = volume_name(name), packed_labels(wanted) or ""
        command.disk_class = None if disk_class is None else class_name(disk_class)

    def _check_name(self, name: str) -> None:
        if not self._scope.allows_name(name):
            raise NotPermitted(f"the caller may use only names that begin with {self._scope.prefix!r}")

    def _check_labels(self, labels: Mapping[str, str]) -> None:
        if not label_rules.matches(labels, self._scope.labels):
            raise NotPermitted(f"the caller's volumes must keep the labels {label_rules.shown(self._scope.labels)}")

    async def get_volume(self, volume: VolumeRef) -> Volume:
        """Returns the present state of a volume.

        :raises VdiNotFound: there is no such volume. Every operation that takes a volume can raise this.
        """
        return volume_of(await self._volume_row(volume))

    async def list_volumes(self, *, prefix: str = "", labels: Mapping[str, str] | None = None) -> list[Volume]:
        """Returns the volumes whose names have the prefix and that have the labels, ordered by name.

        :param labels: an empty value matches any value.
        """
        return await all_pages(
            lambda after: self.page_of_volumes(prefix=prefix, labels=labels, after=after, limit=PAGE_ITEMS_MAX)
        )

    async def page_of_volumes(
        self,
        *,
        prefix: str = "",
        labels: Mapping[str, str] | None = None,
        after: str | None = None,
        limit: int = PAGE_ITEMS,
    ) -> Page[Volume]:
        """Returns a part of ``list_volumes``: at most ``limit`` volumes, 1 to 1000, behind the page ``after``."""
        which = {"prefix": encode_name(prefix), "labels": packed_labels(checked_labels(labels or {})) or ""}
        return await self._page(volume_of, after, limit, **which)

    async def resize_volume(self, volume: VolumeRef, size_bytes: int) -> Volume:
        """Grows a volume to that size, and returns it. Clients that have it open are notified.

        :raises InvalidParameters: it is larger already, or cannot be that large.
        :raises QuotaExceeded: the scope has no room for it.
        """
        size = checked_size(size_bytes)

        async def resize(target: Target) -> Fields:
            return await self._scoped_order(commands.Resize(name=target.name, vid=target.vid, size=size))

        return volume_of(await self._with_volume(volume, resize))

    async def rename_volume(self, volume: VolumeRef, name: str) -> None:
        """Gives a volume and its snapshots a new name. Name the volume by its id if the call may be repeated.

        :raises VdiExists: another volume, or a snapshot of one, has that name.
        """
        new = volume_name(name)
        self._check_name(name)

        async def rename(target: Target) -> None:
            await self._scoped_order(commands.Rename(name=target.name, vid=target.vid, new=new))

        try:
            await self._with_volume(volume, rename)
        except VdiNotFound:
            if not isinstance(volume, str) or self._scope.restricted:
                raise
            await self._order(
                commands.Rename(name=volume_name(volume), new=new)
            )  # the name may have only snapshots left

    async def delete_volume(
        self,
        volume: VolumeRef,
        *,
        force: bool = False,
        missing_ok: bool = True,
        permanent: bool = False,
        vid: int = 0,
        keep_temporary: bool = False,
        batch: int = 0,
        pause_s: float = 0.0,
    ) -> Job:
        """Deletes a volume, and returns the job that frees its space. Its name is free at once.

        Its snapshots stay, except those that backups, mirrors and exports have taken for their own use and that no
        client has open. If the cluster has a trash, the volume goes there and keeps its space.

        :param force: deletes it even if a client has it open.
        :param missing_ok: a volume that does not exist counts as deleted.
        :param permanent: bypasses the trash.
        :param vid: deletes it only if it still has this vid.
        :param keep_temporary: keeps those snapshots too.
        :param batch: how many entries of its block map the job clears at once; 0 for the usual number.
        :param pause_s: how long the job rests between two batches.
        :raises VdiLocked: a client has it open; the message names the client.
        :raises Changed: it has another vid than the given one.
        :raises InvalidParameters: the trash cannot hold it, as with a hypervolume.
        """

        async def remove(target: Target, **more: bool) -> int:
            return await self._delete(
                target._replace(vid=vid or target.vid), force, batch, pause_s, trash=not permanent, **more
            )

        async def delete(target: Target) -> Job:
            if self._scope.restricted:  # the sheep knows whose the snapshots are, and removes them itself
                return freeing_job(await remove(target, keep_temporary=keep_temporary))
            snapshots = await all_pages(
                lambda after: self._page(snapshot_of, after, PAGE_ITEMS_MAX, snapshots=True, name=target.name)
            )
            freed = [await remove(target)]
            for one in snapshots:
                if is_temporary(one.tag) and not keep_temporary:
                    with suppress(VdiLocked, VdiNotFound, TagNotFound, Changed):
                        freed.append(await self._delete(Target(target.name, one.vid, one.id, one.number), False, 0, 0))
            return freeing_job(*freed)

        with suppress(*[VdiNotFound] * missing_ok):
            return await self._with_volume(volume, delete)
        return freeing_job()

    async def _delete(self, target: Target, force: bool, batch: int, pause_s: float, **more: bool) -> int:
        """Returns the vid whose objects are being freed; 0 if the volume went into the trash."""
        answer = await self._scoped_order(
            commands.Delete(
                name=target.name,
                id=target.number,
                tag=target.tag,
                vid=target.vid,
                force=force,
                batch=batch,
                pause=round(1000 * pause_s),
                **more,
            )
        )
        return int(answer["vid"])

    async def held_bytes(self) -> int:
        """Returns how many bytes count against the quota of the scope: its volumes, its snapshots and its trash.

        What an operator has made in the scope does not count.
        """
        return int((await self._scoped_order(commands.Quota()))["held"])

    async def get_share(self) -> dict[str, Share]:
        """Returns the use and the limit of ``volumes``, ``snapshots``, ``jobs``, ``ids``, ``rows`` and ``bytes``.

        It is empty for an operator, and for a scope that no token has.
        """
        return {key: Share(*pair) for key, pair in (await self._scoped_order(commands.Share()))["share"].items()}

    async def volume_users(self, volume: VolumeRef) -> list[str]:
        """Describes up to ten clients that have the volume open on any node."""
        return await self._with_volume(volume, self._users)

    async def _users(self, target: Target) -> list[str]:
        answer = await self._scoped_order(
            commands.Users(name=target.name, id=target.number, tag=target.tag, vid=target.vid)
        )
        return list(answer["users"])


def checked_size(size_bytes: int) -> int:
    """:raises InvalidParameters: no volume can have that size."""
    if not 0 <= size_bytes <= HYPERVOLUME_BYTES_MAX:
        raise InvalidParameters(f"a volume has at most {format_size(HYPERVOLUME_BYTES_MAX)}, not {size_bytes} bytes")
    return size_bytes


def checked_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Returns the labels without blanks around keys and values.

    :raises InvalidParameters: one of them is invalid.
    """
    if not _is_mapping(labels):
        raise InvalidParameters(f'labels are a mapping such as {{"team": "web"}}, not {labels!r:.60}')
    if len(labels) > label_rules.LABELS_MAX:
        raise InvalidParameters(f"a vdi has at most {label_rules.LABELS_MAX} labels")
    try:
        if any("=" in key for key in labels):
            raise ValueError("the key of a label cannot contain '='")
        return dict(label_rules.parse(f"{key}={value}" if value else key) for key, value in labels.items())
    except ValueError as error:
        raise InvalidParameters(str(error)) from None


def _is_mapping(labels: object) -> bool:
    return isinstance(labels, Mapping) and all(isinstance(key, str) for key in labels)


def packed_labels(labels: Mapping[str, str]) -> str | None:
    """Returns the text of the setting.

    :raises InvalidParameters: there are too many.
    """
    try:
        return label_rules.pack(labels)
    except ValueError as error:
        raise InvalidParameters(str(error)) from None


def checked_redundancy(redundancy: str) -> CopyPolicy:
    """The redundancy that the text names; without a text it has 0 copies.

    :raises InvalidParameters: the text is invalid.
    """
    try:
        return CopyPolicy.parse(redundancy.strip()) if redundancy.strip() else CopyPolicy(0)
    except ConfigError as error:
        raise InvalidParameters(
            f"{error}: give 1 to 31 replicas, such as 3, or data and parity shards, such as 4:2"
        ) from None


def _shift(object_bytes: int) -> int:
    shift = object_bytes.bit_length() - 1
    if object_bytes and (object_bytes != 1 << shift or not BLOCK_SIZE_SHIFT_MIN <= shift <= BLOCK_SIZE_SHIFT_MAX):
        raise InvalidParameters(f"the object size is a power of two from 1 MiB to 2 GiB, not {object_bytes}")
    return max(shift, 0)
