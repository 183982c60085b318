"""The commands that create, clone, snapshot and grow volumes (docs/reference/wire-protocol.md#management-commands).

Each checks its preconditions and the quota under the cluster-wide lock, and can be repeated: if the result exists
already, the answer describes it.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from sheepdog.daemon.control.catalog.commands import Commands, How, Which
from sheepdog.daemon.control.catalog.group_snapshots import VOLUMES_MAX
from sheepdog.daemon.control.catalog.interface import ListedVdi, VolumeContents
from sheepdog.daemon.control.catalog.vdi import Vdis, child_of
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.control.management.holdings import Holdings, Sized, is_reserved
from sheepdog.daemon.control.management.inheritance import Inheritance
from sheepdog.daemon.control.management.listing import Listing, requested_labels, visible_bytes
from sheepdog.daemon.control.management.shares import Shares
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.encryption.luks import Header
from sheepdog.encryption.mark import payload_bytes, stored_bytes
from sheepdog.errors import (
    InvalidParameters,
    ProtocolError,
    RequestError,
    SheepdogError,
    TagNotFound,
    VdiExists,
    VdiNotFound,
)
from sheepdog.model import labels
from sheepdog.model.disk_classes import class_name
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import ENCRYPTED, ENCRYPTION_OFFSET, InodeHeader, check_name
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, HYPERVOLUME_SHIFT, flat_bytes_max
from sheepdog.model.names import check_tenant_tag
from sheepdog.model.ownership import Restrictions
from sheepdog.model.policy import CopyPolicy, redundancy_text
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import (
    CACHE,
    IDENTITY,
    INCOMPLETE,
    LABELS,
    LIMIT,
    REPLICATED_ONLY,
    TENANT_CACHE,
    TENANT_LABELS,
    WRITE_BACK,
    Change,
)
from sheepdog.model.sizes import format_size
from sheepdog.model.stable_ids import random_id
from sheepdog.model.temporary_snapshots import is_temporary
from sheepdog.model.trash import check_not_reserved
from sheepdog.model.vdi_lookup import LookupOutcome
from sheepdog.toolkit.refusals import expect_vid
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands
from sheepdog.wire.payloads import VdiRequest
from sheepdog.wire.results import Result

BEING_ENCRYPTED = "is being created; if that was interrupted, repeat the command or delete the volume"


class _Exists(Exception):
    """The volume or snapshots that the command would create exist already."""

    def __init__(self, *headers: InodeHeader) -> None:
        super().__init__()
        self.headers = headers


@dataclass(eq=False, repr=False)
class Creation:
    """Serves ``create``, ``clone``, ``take``, ``resize`` and ``defaults``."""

    _vdis: Vdis
    _commands: Commands
    _listing: Listing
    _holdings: Holdings
    _terms: Terms
    _shares: Shares
    _inheritance: Inheritance
    _contents: Callable[[], VolumeContents]
    _rng: random.Random

    def __post_init__(self) -> None:
        self._settings = self._vdis.settings

    async def defaults(self, command: commands.Defaults) -> Fields:
        state = self._vdis.state
        return {"object": 1 << state.block_size_shift, "redundancy": redundancy_text(state.copies, state.copy_policy)}

    # ---- new volumes

    async def create(self, command: commands.Create) -> Fields:
        state, hyper, start = self._vdis.state, command.hyper, command.luks
        size, luks = command.size, Header.read(start)
        if start and luks is None:
            raise InvalidParameters("the encryption header is invalid")
        wanted = VdiRequest(
            vdi_size=size if luks is None else stored_bytes(size, luks.payload_offset),
            copies=command.copies,
            copy_policy=command.policy,
            store_policy=int(hyper),
            block_size_shift=command.shift or (HYPERVOLUME_SHIFT if hyper else 0),
        )
        scope = Scope.unpack(command.scope)
        if scope.restricted:
            policy = self._terms.redundancy(scope, CopyPolicy(wanted.copies, wanted.copy_policy))
            wanted = replace(wanted, copies=policy.copies, copy_policy=policy.policy)
            self._terms.check_object_size(wanted.block_size_shift)
            self._terms.check_size(scope, hyper, wanted.vdi_size)
            self._choose_class(scope, command, "")
        _check_size(wanted.vdi_size, hyper, min(wanted.block_size_shift, 63) or state.block_size_shift)
        if command.write_back and (wanted.copy_policy if wanted.copies else state.copy_policy):
            raise InvalidParameters(REPLICATED_ONLY)
        size = size if luks is None else payload_bytes(wanted.vdi_size, luks.payload_offset)
        name = _name(command)
        await self._remove_interrupted(name, scope)
        try:
            header, identity = await self._make(name, wanted, size, command, BEING_ENCRYPTED if start else None)
        except _Exists as exists:
            (header,) = exists.headers
            row = await self._existing(header, command, _is_like(header, wanted))
            described = row["size"], row["encrypted"], CACHE in row["settings"]
            if described != (size, bool(start), command.write_back):
                raise _taken(name) from None
            return row | ({"luks": await self._contents().read_start(header, len(start))} if start else {})
        if start:
            await self._encrypt(header, identity, start)
        return await self._listing.describe(commands.Describe(identity=identity))

    async def clone(self, command: commands.Clone) -> Fields:
        snapshot, scope = command.snapshot, Scope.unpack(command.scope)
        base = await self._listing.snapshot(snapshot, scope)
        luks = await self._contents().luks(ListedVdi(base.vdi_id, base))
        stored = self._stored_size(base, luks, command.size or visible_bytes(base, luks))
        wanted = replace(child_of(base), vdi_size=stored)
        if scope.restricted:
            self._terms.check_redundancy(scope, CopyPolicy(base.nr_copies, base.copy_policy))
            self._choose_class(scope, command, self._vdis.state.class_of(base.vdi_id))
        size = visible_bytes(replace(base, vdi_size=stored), luks)
        try:
            _, identity = await self._make(
                _name(command), wanted, size, command, None, lambda: self._listing.snapshot(snapshot, scope)
            )
        except _Exists as exists:
            (header,) = exists.headers
            alike = (header.parent_vdi_id, header.vdi_size) == (base.vdi_id, stored)
            return await self._existing(header, command, alike)
        return await self._listing.describe(commands.Describe(identity=identity))

    def _choose_class(self, scope: Scope, command: commands.Making, default: str) -> None:
        if (name := self._terms.disk_class(scope, _class(command), default)) is not None:
            command.disk_class = name

    async def _make(
        self,
        name: bytes,
        wanted: VdiRequest,
        size: int,
        command: commands.Making,
        note: str | None,
        parent: Callable[[], Awaitable[InodeHeader]] | None = None,
    ) -> tuple[InodeHeader, str]:
        """Makes a volume with its settings. Returns its header and its id.

        The settings are stored first, so that the volume is in its scope from its first moment.

        :param size: as a guest sees it.
        :param note: why the volume is incomplete.
        :param parent: returns the snapshot of a clone. It runs under the cluster-wide lock, and may refuse by raising.
        :raises _Exists: a volume has the name.
        """
        scope, identity = Scope.unpack(command.scope), random_id(self._rng)
        texts = {
            IDENTITY: identity,
            LABELS: labels.pack(requested_labels(command.labels)),
            CACHE: WRITE_BACK if command.write_back else None,
        }

        async def prepare(lock: ClusterLock) -> None:
            found = await self._vdis.lookup(lock, name)
            if scope.restricted:
                self._terms.check_place(scope, name, requested_labels(command.labels))
            if found.outcome is LookupOutcome.FOUND and found.header is not None:
                raise _Exists(found.header) if found.unreadable is None else _taken(name)
            if found.outcome is LookupOutcome.FOUND:
                raise _taken(name)
            if scope.restricted:
                self._terms.check_new_name(scope, name)
            if found.vid and scope.labels:
                raise VdiExists("snapshots of that name exist")  # the labels would bring them into the scope
            base = None if parent is None else await parent()
            records = []
            if scope.restricted:
                records = await self._shares.admit(volumes=1, ids=1)
                records += await self._holdings.growth(scope, identity, 0, size)
                inherited = Restrictions() if base is None else self._inheritance.restrictions(base)
                texts[LIMIT] = self._terms.first_limit(scope, inherited.limit)
                own = ((TENANT_LABELS, texts[LABELS]), (TENANT_CACHE, texts[CACHE]))
                records += [Change(subject, identity.encode(), text) for subject, text in own if text]
                if inherited.write_through:  # a cache mode that differs from the tenant's is the operator's
                    texts[CACHE] = None
                    records.append(Change(TENANT_CACHE, identity.encode(), WRITE_BACK))
            if note and name not in self._settings.of(INCOMPLETE):  # an import has closed the name with its own note
                texts[INCOMPLETE] = note
            await self._store(name, texts, *records)

        await self._settings.complete()
        try:
            return (await self._vdis.make(name, wanted, prepare=prepare, disk_class=_class(command)))[0], identity
        except SheepdogError:
            if self._settings.text(IDENTITY, name) == identity:
                with suppress(SheepdogError):
                    await self._forget(name, identity, dict.fromkeys(texts))
            raise

    async def _store(self, name: bytes, texts: dict[str, str | None], *more: Change) -> None:
        changed = [subject for subject, text in texts.items() if text != self._settings.text(subject, name)]
        await self._settings.change_even_if_full(
            [*(Change(subject, name, texts[subject]) for subject in changed), *more]
        )

    async def _forget(self, name: bytes, identity: str, nothing: dict[str, str | None]) -> None:
        """Removes the settings of a volume that was not made, so that no later volume inherits them."""
        async with self._vdis.sequencer.exclusive() as lock:
            missing = (await self._vdis.lookup(lock, name)).outcome is not LookupOutcome.FOUND
            if missing and self._settings.text(IDENTITY, name) == identity:
                await self._store(name, nothing)

    async def _existing(self, header: InodeHeader, command: commands.Making, alike: bool) -> Fields:
        """The row of a volume that has the wanted name, if it can be the result of the same command."""
        alike = alike and _class(command) in (None, self._vdis.state.class_of(header.vdi_id))
        if alike and not command.exclusive:
            with suppress(VdiNotFound):
                row = await self._listing.describe(commands.Describe(name=header.name, scope=command.scope))
                its, wanted = row["settings"], requested_labels(command.labels)
                if INCOMPLETE not in its and labels.matches(labels.unpack(its.get(LABELS)), wanted):
                    return row
        raise _taken(header.name)

    async def _encrypt(self, header: InodeHeader, identity: str, start: bytes) -> None:
        """Writes the LUKS2 header of a new volume, which no client can open before."""
        try:
            await self._contents().write_start(header, start)
            await self._vdis.objects.write(inode_oid(header.vdi_id), ENCRYPTION_OFFSET, ENCRYPTED)
        except SheepdogError:
            with suppress(SheepdogError):
                await self._commands.delete(Which(header.name), How(force=True, vid=header.vdi_id))
            raise
        async with self._vdis.sequencer.exclusive():  # after an error in here, clients may be using the volume
            if self._settings.text(IDENTITY, header.name) != identity:
                raise VdiExists("another command has renamed, deleted or replaced the new volume")
            if self._settings.text(INCOMPLETE, header.name) == BEING_ENCRYPTED:
                await self._store(header.name, {INCOMPLETE: None})
        await self._vdis.barrier.wait()

    async def _remove_interrupted(self, name: bytes, scope: Scope) -> None:
        """Deletes the volume of an earlier ``create`` that has not written its LUKS2 header. It has no data."""
        if self._settings.text(INCOMPLETE, name) == BEING_ENCRYPTED and self._listing.contains(scope, name):
            async with self._vdis.sequencer.exclusive() as lock:
                found = await self._vdis.lookup(lock, name)
                if self._settings.text(INCOMPLETE, name) != BEING_ENCRYPTED:
                    return
                if found.outcome is LookupOutcome.FOUND:
                    await self._vdis.deletions.begin(lock, found)
                else:
                    await self._store(name, {INCOMPLETE: None})

    # ---- snapshots and sizes

    async def take(self, command: commands.Take) -> Fields:
        volumes, tag = _volumes(command), check_name(command.tag, "tag")
        scope = Scope.unpack(command.scope)
        if is_temporary(decode_name(tag)):  # such snapshots are deleted without a question
            raise InvalidParameters("tags of that form belong to backups, mirrors and exports; choose another")
        if scope.restricted and is_reserved(tag):
            raise InvalidParameters("tags of that form belong to the operator's schedules; choose another")

        async def prepare(lock: ClusterLock) -> None:
            working = [await self._working(lock, name, identity, scope) for name, identity in volumes]
            found = [await self._vdis.lookup(lock, name, tag) for name, _ in volumes] if tag else []
            taken = [one.found()[1] for one in found if one.outcome is LookupOutcome.FOUND]
            if len(taken) == len(volumes) and not command.exclusive:
                raise _Exists(*taken)
            if scope.restricted and not taken:
                check_tenant_tag(decode_name(tag))
                records = await self._shares.admit(snapshots=len(volumes), ids=len(volumes))
                luks = await self._listing.encryption([ListedVdi(one.vdi_id, one) for one in working])
                sized = [Sized(one, visible_bytes(one, luks.get(one.vdi_id))) for one in working]
                await self._holdings.add_snapshots(scope, sized, tag, records)

        try:
            twins = await self._commands.together.make(
                [name for name, _ in volumes], [tag] * len(volumes), prepare=prepare
            )
            vids, successors = [twin.frozen.vdi_id for twin in twins], [twin.child.vdi_id for twin in twins]
        except _Exists as exists:
            vids, successors = [header.vdi_id for header in exists.headers], [0] * len(volumes)
        rows = await self._listing.rows(vids)
        if len(rows) < len(vids):
            raise TagNotFound("the snapshots were taken, and another command has deleted or renamed one of them")
        return {"rows": [row | {"successor": vid} for row, vid in zip(rows, successors, strict=True)]}

    async def _working(self, lock: ClusterLock, name: bytes, identity: str, scope: Scope) -> InodeHeader:
        """The header of a volume that can have a snapshot now."""
        found = await self._vdis.lookup(lock, name)
        if identity and identity != self._settings.text(IDENTITY, name):
            raise RequestError("the volume was renamed or deleted in the meantime", result=Result.AGAIN)
        if found.outcome is LookupOutcome.NO_VDI or not self._listing.contains(scope, name):
            raise VdiNotFound(f"{decode_name(name)}: no vdi of that name")
        self._vdis.refuse_incomplete(name, b"", 0)
        _, header = found.found()
        if header.is_hypervolume:
            raise InvalidParameters("creating a snapshot of hypervolume is not supported")
        return header

    async def resize(self, command: commands.Resize) -> Fields:
        name, scope = command.name, Scope.unpack(command.scope)
        async with self._vdis.sequencer.exclusive() as lock:
            found = await self._vdis.lookup(lock, name)
            self._terms.check_visible(scope, name, found.header)
            vid, header = found.found()
            expect_vid(command.vid, vid)
            self._vdis.refuse_incomplete(name, b"", 0)
            luks = await self._contents().luks(ListedVdi(vid, header))
            stored = self._stored_size(header, luks, command.size)
            if scope.restricted:
                self._terms.check_size(scope, header.is_hypervolume, stored)
                sizes = (visible_bytes(one, luks) for one in (header, replace(header, vdi_size=stored)))
                records = await self._holdings.growth(scope, self._terms.identity_of(name).decode(), *sizes)
                await self._settings.change_in_batches(records)
            identity = self._settings.text(IDENTITY, name)
            await self._vdis.grow(lock, vid, header, stored)
        await self._vdis.barrier.wait()
        return await self._listing.describe(commands.Describe(identity=identity or None, name=name))

    def _stored_size(self, header: InodeHeader, luks: Header | None, size: int) -> int:
        """The size in the inode of a volume that grows to ``size``."""
        stored = size if luks is None else stored_bytes(size, luks.payload_offset)
        _check_size(stored, header.is_hypervolume, header.block_size_shift)
        if stored < header.vdi_size:
            now = format_size(visible_bytes(header, luks))
            raise InvalidParameters(f"Shrinking VDIs is not implemented, and it has {now} now")
        return stored


def _name(command: commands.Making) -> bytes:
    name = check_name(command.name)
    if not name:
        raise InvalidParameters("a volume needs a name")
    check_not_reserved(name)
    return name


def _class(command: commands.Making) -> str | None:
    return class_name(command.disk_class) if command.disk_class is not None else None


def _volumes(command: commands.Take) -> Sequence[tuple[bytes, str]]:
    found = []
    for one in command.volumes[: VOLUMES_MAX + 1]:  # one more is enough to be refused
        match one:
            case [bytes(name), str(identity)] if name:
                found.append((check_name(name), identity))
            case _:
                raise ProtocolError(f"{one!r:.100} does not name a volume")
    return found


def _check_size(stored: int, hyper: bool, shift: int) -> None:
    limit = HYPERVOLUME_BYTES_MAX if hyper else flat_bytes_max(shift)
    if stored > limit:
        raise InvalidParameters(f"New VDI size is too large. This volume's max size is {format_size(limit)}")


def _is_like(header: InodeHeader, wanted: VdiRequest) -> bool:
    """Whether a volume has the layout that the request names."""
    return (
        header.store_policy == wanted.store_policy
        and wanted.block_size_shift in (0, header.block_size_shift)
        and (not wanted.copies or (wanted.copies, wanted.copy_policy) == (header.nr_copies, header.copy_policy))
    )


def _taken(name: bytes) -> VdiExists:
    return VdiExists(f"another volume has the name {decode_name(name)}")
