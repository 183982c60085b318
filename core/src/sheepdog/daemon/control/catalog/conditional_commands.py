"""The command ``if``: compare-and-swap for programs that work on a volume for a long time.

A restore or a mirror run takes hours, and an operator may rename, delete or promote the volume meanwhile. Each step
that changes the volume therefore states what it expects. The sheep checks that and does the step atomically.

``expect`` has [name, vid, note] for each volume. ``vid`` is the number of the working volume: 0 for none, -1 for any,
null if it does not matter. ``note`` is the text of its setting ``incomplete``: empty for none, null if it does not
matter. If one differs, nothing is done, and ``differ`` in the answer names those volumes. With ``unused``, a volume
that a client has open is refused. Otherwise the sheep stores the settings in ``changes`` and does what ``then`` says:

======== ================================ =================================================================
then     more fields                      what is true with the answer
======== ================================ =================================================================
(absent)                                  only the settings have changed
create   size, copies, policy, shift      the first volume exists, as ``vid``
renew                                     it has the same content and a new ``vid``; the old one is fenced
rollback tag                              it has the content of that snapshot and a new ``vid``
size     size                             it has that size; the caller has freed the objects behind it
snapshot tags                             each volume has a snapshot with its own tag, all of one moment;
                                          ``vids`` as for the command ``snapshot``
======== ================================ =================================================================
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from anyio.lowlevel import checkpoint

from sheepdog.daemon.control.catalog.group_snapshots import GroupSnapshots
from sheepdog.daemon.control.catalog.unmapped_objects import UnmappedObjects
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.vdi_steps import CHANGED
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.control.metadata.changes import requested_changes
from sheepdog.errors import InvalidParameters, ProtocolError, TagNotFound
from sheepdog.model.disk_classes import class_name
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import VDI_SIZE_OFFSET, check_name
from sheepdog.model.limits import flat_bytes_max
from sheepdog.model.settings import ANY_VOLUME, INCOMPLETE
from sheepdog.model.vdi_lookup import LookupOutcome
from sheepdog.wire import commands
from sheepdog.wire.payloads import VdiRequest

EXPECTED_MAX = 4096

Prepare = Callable[[ClusterLock], Awaitable[None]]


class _Expected(NamedTuple):
    name: bytes
    vid: int | None
    note: str | None


class _Differ(Exception):
    """These volumes do not meet the command's preconditions."""

    def __init__(self, names: list[bytes]) -> None:
        super().__init__(names)
        self.names = names


class ConditionalCommands:
    """Serves the command ``if`` on one sheep."""

    def __init__(self, vdis: Vdis, together: GroupSnapshots, unmapped: UnmappedObjects) -> None:
        self._vdis = vdis
        self._together = together
        self._unmapped = unmapped
        self._steps: dict[object, Callable[[Sequence[bytes], commands.If, Prepare], Awaitable[Fields]]] = {
            None: self._nothing,
            "create": self._create,
            "renew": self._renew,
            "rollback": self._roll_back,
            "size": self._size,
            "snapshot": self._snapshot,
        }

    async def serve(self, command: commands.If) -> Fields:
        """Checks the preconditions, and carries out the step."""
        expected = expectations(command.expect)
        changes = requested_changes(command.changes)
        step = self._steps.get(command.then)
        if step is None:
            raise InvalidParameters(f"this sheep does not support the step {command.then!r:.40}; update it")

        async def prepare(lock: ClusterLock) -> None:
            differ = [one.name for one in expected if not await self._holds(lock, one, command.unused)]
            if differ:
                raise _Differ(differ)
            if changes:
                await self._vdis.settings.change(changes)

        try:
            answer = await step([one.name for one in expected], command, prepare)
        except _Differ as error:
            return {"differ": error.names}
        await self._vdis.barrier.wait()
        return answer

    async def _holds(self, lock: ClusterLock, expected: _Expected, unused: bool) -> bool:
        await checkpoint()
        found = await self._vdis.lookup(lock, expected.name)
        vid = found.vid if found.outcome is LookupOutcome.FOUND else 0
        if expected.vid not in (None, vid) and not (expected.vid == ANY_VOLUME and vid):
            return False
        if expected.note not in (None, self._vdis.settings.text(INCOMPLETE, expected.name) or ""):
            return False
        if unused and vid:
            await self._vdis.users.refuse(vid)
        return True

    async def _nothing(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        async with self._vdis.sequencer.exclusive() as lock:
            await prepare(lock)
        return {}

    async def _create(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        wanted = VdiRequest(
            vdi_size=command.size,
            copies=command.copies,
            copy_policy=command.policy,
            block_size_shift=command.shift,
        )
        disk_class = class_name(command.disk_class)
        header, _ = await self._vdis.make(check_name(names[0]), wanted, prepare=prepare, disk_class=disk_class)
        return {"vid": header.vdi_id}

    async def _renew(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        vdis = self._vdis
        async with vdis.sequencer.exclusive() as lock:
            await prepare(lock)
            now = await vdis.lookup(lock, names[0])
            vid, former = now.found()
            header = await vdis.continue_from(lock, former, now, vid)  # the new vid fences every writer of the old one
            await vdis.deletions.begin(lock, now, heir=True)
            await self._unmapped.free(now.vid, header)
        return {"vid": header.vdi_id}

    async def _roll_back(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        vdis = self._vdis
        async with vdis.sequencer.exclusive() as lock:
            _, snapshot = (await vdis.lookup(lock, names[0], command.tag)).found()
            if not snapshot.is_snapshot:
                raise TagNotFound("no snapshot was specified for the rollback")
            await prepare(lock)
            now = await vdis.lookup(lock, names[0])
            header, gone = await vdis.roll_back(lock, names[0], snapshot)
            if gone:
                await vdis.deletions.begin(lock, now, heir=True)
                await self._unmapped.free(gone)
        return {"vid": header.vdi_id}

    async def _size(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        vdis, size = self._vdis, command.size
        async with vdis.sequencer.exclusive() as lock:
            await prepare(lock)
            vid, header = (await vdis.lookup(lock, names[0])).found()
            if vdis.settings.text(INCOMPLETE, names[0]) is None:
                raise InvalidParameters("this command can resize only an incomplete volume")
            if size > flat_bytes_max(header.block_size_shift):
                raise InvalidParameters(f"{size} bytes, at most {flat_bytes_max(header.block_size_shift)} are possible")
            await vdis.objects.write(inode_oid(vid), VDI_SIZE_OFFSET, size.to_bytes(8, "little"))
            await lock.finish(CHANGED, vid=vid)
        return {"vid": vid}

    async def _snapshot(self, names: Sequence[bytes], command: commands.If, prepare: Prepare) -> Fields:
        tags = command.tags
        if len(tags) != len(names):
            raise ProtocolError("each volume needs a tag")
        twins = await self._together.make(names, [check_name(tag, "tag") for tag in tags], prepare=prepare)
        return {"vids": [[twin.child.vdi_id, twin.frozen.vdi_id] for twin in twins]}


def expectations(value: Sequence[object]) -> list[_Expected]:
    """The field ``expect``.

    :raises ProtocolError: this is no list of expectations, or an empty one.
    """
    if not value:
        raise ProtocolError("the management command has no preconditions")
    if len(value) > EXPECTED_MAX:
        raise InvalidParameters(f"a management command has at most {EXPECTED_MAX} preconditions")
    found = []
    for one in value:
        match one:
            case [bytes(name), int() | None as vid, str() | None as note] if name:
                found.append(_Expected(name, vid, note))
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid precondition")
    return found
