"""VOLUME_ORDER: management commands that the sheep applies to the present state, under the cluster-wide lock.

Requests and answers are CBOR maps. ``do`` names the command, and ``wire.commands`` declares its fields. An
answer with ``result`` is a refusal. Packages above this one register theirs with ``add``.
"""

from __future__ import annotations

import logging
import reprlib
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any, NamedTuple, TypeAlias, TypeVar

import cbor2
from anyio.lowlevel import checkpoint

from sheepdog.contracts.command_fields import Command
from sheepdog.daemon.control.catalog.attachments import VolumeAttachments
from sheepdog.daemon.control.catalog.conditional_commands import ConditionalCommands
from sheepdog.daemon.control.catalog.deletions import to_delete
from sheepdog.daemon.control.catalog.group_snapshots import GroupSnapshots
from sheepdog.daemon.control.catalog.renames import Renames
from sheepdog.daemon.control.catalog.rollback_keys import keep_keys
from sheepdog.daemon.control.catalog.unmapped_objects import UnmappedObjects
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.control.metadata.changes import requested_changes
from sheepdog.daemon.control.metadata.codings import Codings
from sheepdog.daemon.data.requests.decoding import command_of, decode
from sheepdog.daemon.interfaces import Absences
from sheepdog.errors import InvalidParameters, SheepdogError, TagNotFound
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.inode import check_name
from sheepdog.model.modules import is_secret
from sheepdog.model.settings import ATTACHED, INCOMPLETE, TOKEN
from sheepdog.model.trash import check_not_reserved
from sheepdog.model.vdi_lookup import LookupOutcome, LookupResult
from sheepdog.toolkit.refusals import expect_vid
from sheepdog.wire import commands
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

WHY_BYTES_MAX = 2000
SETTINGS_BYTES_MAX = 64 * 1024  # in one answer
AT_ONCE = 256  # settings that are processed before other tasks may run
_NAME = reprlib.Repr()  # shortens whatever a client has sent in place of a name
_NAME.maxother = 300

Handler: TypeAlias = Callable[[Any], Awaitable[Fields]]  # Any: the command for which it was added
C = TypeVar("C", bound=Command)


class Which(NamedTuple):
    """A volume, or a snapshot by its tag or number."""

    name: bytes
    tag: bytes = b""
    snap_id: int = 0


class How(NamedTuple):
    """The options of a deletion. If ``vid`` is given, the volume must have that vid."""

    force: bool = False
    batch: int = 0
    pause_ms: int = 0
    vid: int = 0
    trash: bool = False  # a working volume goes into the trash, if the cluster has one


class Commands:
    """The table of management commands, and the handlers of those that belong to the catalogue."""

    def __init__(
        self,
        vdis: Vdis,
        codings: Codings,
        renames: Renames,
        unmapped: UnmappedObjects,
        keys: VolumeKeys,
        attachments: VolumeAttachments,
        report: Handler,
        gate: Callable[[Command, Handler], Awaitable[Fields]],
        absences: Absences,
    ) -> None:
        """
        :param report: the handler of the command ``job``.
        :param gate: every command passes it on its way to its handler.
        """
        self._vdis = vdis
        self.together = GroupSnapshots(vdis)
        self._codings = codings
        self.renames = renames
        self._unmapped = unmapped
        self._keys = keys
        self.before_deletion: list[Callable[[ClusterLock, LookupResult], Awaitable[bool]]] = []
        """See ``Catalog.before_deletion``."""
        self._gate = gate
        self._absences = absences
        self._known: dict[str, tuple[type[Command], Handler]] = {}
        self.add(commands.Users, self._users)
        self.add(commands.Delete, self._delete)
        self.add(commands.Rollback, self._rollback)
        self.add(commands.Coding, self._coding)
        self.add(commands.Key, self._key)
        self.add(commands.Rename, self._rename)
        self.add(commands.Locate, renames.locate)
        self.add(commands.Attributes, renames.attributes.serve_member)
        self.add(commands.Objects, unmapped.search.serve_member)
        self.add(commands.FindAttributes, renames.attributes.serve_cluster)
        self.add(commands.If, ConditionalCommands(vdis, self.together, unmapped).serve)
        self.add(commands.Snapshot, self._snapshot)
        self.add(commands.ReportJob, report)
        self.add(commands.Settings, self.settings)
        self.add(commands.Set, self._set)
        self.add(commands.Attach, attachments.attach)
        self.add(commands.Detach, attachments.detach)
        self.add(commands.Unrestrict, attachments.unrestrict)
        self.add(commands.Hosts, attachments.hosts)
        self.add(commands.NvmeTarget, attachments.portals.target)
        self.add(commands.HostSecrets, attachments.set_secrets)

    def add(self, kind: type[C], handler: Callable[[C], Awaitable[Fields]]) -> None:
        """Makes ``await handler(command)`` answer that kind of command."""
        assert kind.do not in self._known, f"the command {kind.do} has two handlers"
        self._known[kind.do] = kind, handler

    def knows(self, name: str) -> bool:
        return name in self._known

    async def answer(self, name: str, fields: Fields) -> Fields:
        """Checks the fields of a known command, and carries it out."""
        kind, handler = self._known[name]
        return await self._gate(kind.unpack(fields), handler)

    def refusal(self, name: str) -> int:
        """The result code with which the status of the sheep refuses a command; 0 if it does not."""
        state = self._vdis.state
        if state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED):
            return Result.SHUTDOWN
        if state.status is ClusterStatus.OK or (name in self._known and self._known[name][0].any_status):
            return 0
        return Result.WAIT_FOR_JOIN if state.formatted else Result.WAIT_FOR_FORMAT

    async def serve(self, request: Request) -> Response:
        try:
            fields = await decode(request)
        except InvalidParameters as error:  # in the header, this result would say that the command is unknown
            return _refusal(error)
        command = command_of(fields)
        if refusal := self.refusal(command):
            return Response(refusal)
        if not self.knows(command):
            raise InvalidParameters("unknown management command")
        try:
            return Response(body=cbor2.dumps(await self.answer(command, fields)))
        except SheepdogError as error:
            cause = await self._absences.explained(error)
            level = logging.DEBUG if command == "describe" else logging.INFO
            logger.log(level, "command=%s name=%s was refused: %.2000s", command, _NAME.repr(fields.get("name")), cause)
            return _refusal(cause)

    async def delete(self, which: Which, how: How) -> int:
        """Deletes a volume or snapshot. Returns the vid whose objects are being freed; 0 if it went into the trash.

        :raises VdiLocked: a client has it open.
        """
        async with self._vdis.sequencer.exclusive() as lock:
            found = await self._vdis.lookup(lock, *which)
            vid = to_delete(found)
            expect_vid(how.vid, vid)
            if not how.force:
                await self._vdis.users.refuse(vid)
            for keep in self.before_deletion if how.trash else ():
                if await keep(lock, found):
                    return 0
            incomplete = not (which.tag or which.snap_id) and which.name in self._vdis.settings.of(INCOMPLETE)
            await self._vdis.deletions.begin(lock, found, batch=how.batch, pause_ms=how.pause_ms)
            if incomplete:
                await self._unmapped.free(vid)
        return vid

    # ---- as fields

    async def _users(self, command: commands.Users) -> Fields:
        async with self._vdis.sequencer.exclusive() as lock:
            vid = to_delete(await self._vdis.lookup(lock, *which_of(command)))
            expect_vid(command.vid, vid)
            return {"vid": vid, "users": (await self._vdis.users.of(vid))[:10]}

    async def _delete(self, command: commands.Delete) -> Fields:
        how = How(command.force, command.batch, command.pause, command.vid, command.trash)
        return {"vid": await self.delete(which_of(command), how)}

    async def _rollback(self, command: commands.Rollback) -> Fields:
        """Puts a new working volume on top of the snapshot. ``gone`` is the vid of the former one; 0 without one.

        :raises VdiLocked: a client has it open.
        """
        vdis = self._vdis
        async with vdis.sequencer.exclusive() as lock:
            _, snapshot = (await vdis.lookup(lock, *which_of(command))).found()
            if not snapshot.is_snapshot:
                raise TagNotFound("no snapshot was specified for the rollback")
            expect_vid(command.base, snapshot.vdi_id)
            now = await vdis.lookup(lock, snapshot.name)
            if now.outcome is LookupOutcome.FOUND:
                now.found()  # it has to be read, to become a snapshot on the way
                expect_vid(command.vid, now.vid)
                if not command.force:
                    await vdis.users.refuse(now.vid)
            header, gone = await vdis.roll_back(lock, snapshot.name, snapshot)
            keys = await keep_keys(vdis.objects, now.header if gone else None, header)
            if gone:
                await vdis.deletions.begin(lock, now, batch=command.batch, pause_ms=command.pause, heir=True)
        return {"vid": header.vdi_id, "gone": gone} | ({"keys": str(keys)} if keys else {})

    async def _coding(self, command: commands.Coding) -> Fields:
        coding = await self._codings.bind(command.policy, command.plugin)
        return {"plugin": coding.plugin, "form": coding.form}

    async def _key(self, command: commands.Key) -> Fields:
        mark = command.mark
        had = self._keys.has(mark)
        if command.key is not None:
            if command.key:
                self._keys.give(mark, command.key)
            else:
                self._keys.forget(mark)
        return {"had": had}

    async def _rename(self, command: commands.Rename) -> Fields:
        check_not_reserved(command.new)
        await self.renames.rename(command.name, command.new, command.vid)
        return {}

    async def _snapshot(self, command: commands.Snapshot) -> Fields:
        names = command.names
        if not command.incomplete:
            for name in names:
                self._vdis.refuse_incomplete(name, b"", 0)
        twins = await self.together.make(names, [check_name(command.tag, "tag")] * len(names))
        return {"vids": [[twin.child.vdi_id, twin.frozen.vdi_id] for twin in twins]}

    async def settings(
        self, command: commands.Settings, visible: Callable[[bytes], bool] = lambda name: True
    ) -> Fields:
        """The command ``settings``, for those of which ``visible(name)`` is true."""
        subject = command.subject
        if subject in (ATTACHED, TOKEN):
            await (self._vdis.settings.current() if subject == TOKEN else self._vdis.settings.complete())
        known = self._vdis.settings.of(subject)
        if command.name is not None:
            known = {command.name: known[command.name]} if command.name in known else {}
        known, after = dict(known), command.after
        found: list[Any] = []
        room = SETTINGS_BYTES_MAX
        for count, name in enumerate(sorted(known if after is None else (name for name in known if name > after)), 1):
            version, text = known[name]
            if visible(name):
                room -= len(name) + len((text or "").encode()) + 16
                if room < 0:
                    return {"settings": found, "more": True}
                found.append([name, version, "" if is_secret(subject, name) else text])
            if not count % AT_ONCE:
                await checkpoint()
        return {"settings": found, "more": False}

    async def _set(self, command: commands.Set) -> Fields:
        changes = requested_changes(command.changes)
        # A revocation waits for the commands that have passed their check, and so are in the middle of a change.
        locked = command.bearer is not None or any(change.subject == TOKEN for change in changes)
        await self._vdis.settings.complete()
        async with self._vdis.sequencer.exclusive() if locked else nullcontext():
            await self._vdis.settings.change(changes)
        await self._vdis.barrier.wait()
        return {}


def _refusal(error: SheepdogError) -> Response:
    why = str(error)[:WHY_BYTES_MAX].encode("utf-8", "replace")[:WHY_BYTES_MAX].decode("utf-8", "ignore")
    unwritten = {"unwritten": error.unwritten} if error.unwritten else {}
    absent = {"absent": error.absent} if error.absent else {}
    return Response(body=cbor2.dumps({"result": error.result, "why": why, **unwritten, **absent}))


def which_of(command: commands.Selecting) -> Which:
    """The volume or snapshot that a command names."""
    return Which(command.name, command.tag, command.id)
