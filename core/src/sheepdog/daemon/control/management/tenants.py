"""The gate that every management command passes (docs/tenants.md).

A command with ``bearer`` is carried out only while that token is valid. One with a restricted ``scope`` is a
tenant's, and is refused unless this file or a module (``module_rules``) has a rule for it. A rule decides under the
cluster-wide lock, which stays held for the change. ``terms`` says what a tenant may ask for, ``holdings`` keeps its
quota, and ``shares`` its part of what all callers share.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.command_fields import Command
from sheepdog.contracts.modules.tenants import Charge
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.attachments import Review, VolumeAttachments
from sheepdog.daemon.control.catalog.commands import Commands, Handler, How, Which, which_of
from sheepdog.daemon.control.catalog.conditional_commands import expectations
from sheepdog.daemon.control.catalog.deletions import to_delete
from sheepdog.daemon.control.catalog.interface import ListedVdi
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, guarded
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.management.holdings import Holdings
from sheepdog.daemon.control.management.inheritance import Inheritance
from sheepdog.daemon.control.management.listing import Listing, visible_bytes
from sheepdog.daemon.control.management.module_rules import Allowed, ModuleRules
from sheepdog.daemon.control.management.shares import Shares
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.daemon.control.metadata import reserve
from sheepdog.daemon.control.metadata.changes import requested_changes
from sheepdog.errors import (
    ProtocolError,
    RequestError,
    SheepdogError,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.management.errors import NotPermitted
from sheepdog.model.inode import InodeHeader
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import (
    CACHE,
    DETAILS,
    INCOMPLETE,
    LABELS,
    LIMIT,
    STREAM_RESTORE,
    TOKEN,
    Change,
)
from sheepdog.model.temporary_snapshots import is_temporary
from sheepdog.model.tokens import Token, unpack_token, valid_token
from sheepdog.model.vdi_lookup import LookupOutcome
from sheepdog.toolkit import permits
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands

Rule: TypeAlias = Callable[[Scope, Any, Handler], Awaitable[Fields]]  # Any: the command that it is for

WHOLE_CLUSTER = "this concerns the whole cluster, and the caller is restricted to some volumes"
_READ_ONLY = ("describe", "list", "changes", "defaults", "wait", "tenants")  # their handlers apply the scope
_MAKING = ("create", "clone", "take", "resize")  # theirs apply the terms and the quota too
_RELEASING = ("delete", "detach", "unrestrict", "quota")  # no share stands in their way


@dataclass(eq=False, repr=False)
class Tenants:
    """Is ``Commands.gate``, and serves ``quota`` and ``tenants``."""

    _vdis: Vdis
    _commands: Commands
    _attachments: VolumeAttachments
    _listing: Listing
    _holdings: Holdings
    _terms: Terms
    _shares: Shares
    _inheritance: Inheritance
    _rules: ModuleRules
    _runner: Runner
    _clock: Clock

    def __post_init__(self) -> None:
        self._settings = self._vdis.settings
        self._queries: dict[str, Rule] = {
            **dict.fromkeys(_READ_ONLY, _unchanged),
            "settings": self._read_settings,
            "users": self._on_a_volume,
            "nvme-target": self._nvme_target,
            "jobs": self._jobs,
        }
        self._changes: dict[str, Rule] = {
            **dict.fromkeys((*_MAKING, "quota", "share"), _unchanged),
            "delete": self._delete,
            "rollback": self._roll_back,
            "rename": self._rename,
            "if": self._change_settings,
            "set": self._set,
            "attach": partial(self._attachment, self._attachments.attach),
            "detach": partial(self._attachment, self._attachments.detach),
            "unrestrict": partial(self._attachment, self._attachments.unrestrict),
        }
        self._commands.add(commands.Quota, self._quota)
        self._commands.add(commands.Share, self._shares.share)
        self._commands.add(commands.Own, self._inheritance.own)
        self._commands.add(commands.Tenants, self._supported)

    async def serve(self, command: Command, handler: Handler) -> Fields:
        permits.confirm()
        token = None
        if command.bearer is not None:
            await self._settings.current()
            token = self._token(command)
        with nullcontext() if token is None else permits.requiring(partial(self._token, command)):
            answer = await self._apply_scope(command, handler, token)
        if isinstance(command, commands.Rollback):
            with suppress(SheepdogError):  # the rollback stands, and must not be repeated
                await self._holdings.shrunk(command.name)
        return answer

    def _token(self, command: Command) -> Token:
        """The caller's token, by what this node knows now."""
        match command.bearer:
            case [str(name), str(digest)] if len(name) + len(digest) < 256:
                token = valid_token(name, self._settings.text(TOKEN, name.encode()), digest, self._clock.time())
                if token is None:
                    raise NotPermitted("the caller's token is revoked or has expired")
                return token
        raise ProtocolError("the token of the command is not valid")

    async def _apply_scope(self, command: Command, handler: Handler, token: Token | None) -> Fields:
        if token is not None:
            command.scope = token.scope.pack()
        scope = Scope.unpack(command.scope)
        if not scope.restricted:
            return await self._serve_operator(command, handler, token)
        if command.do in self._queries:
            return await self._queries[command.do](scope, command, handler)
        if command.do in self._changes:
            rule, frees = self._changes[command.do], command.do in _RELEASING
        elif allowed := self._rules.commands.get(command.do):
            rule, frees = partial(_of_a_module, allowed), allowed.charge is Charge.NOTHING
        else:
            raise NotPermitted(WHOLE_CLUSTER)
        await self._settings.complete()
        await self._holdings.adopt(scope)
        if frees:
            return await rule(scope, command, handler)
        async with self._shares.charging(token or self._shares.token_of(scope)):
            return await rule(scope, command, handler)

    async def _serve_operator(self, command: Command, handler: Handler, token: Token | None) -> Fields:
        if isinstance(command, commands.Set):
            await self._check_new_tokens(command, token)
        elif isinstance(command, commands.Making):
            with reserve.admitting(reserve.ordinary):
                return await handler(command)
        elif isinstance(command, commands.Delete) and not (command.tag or command.id):
            name, scopes = command.name, (one.scope for one in self._terms.tokens(expired=True))
            if any(scope.restricted and self._listing.contains(scope, name) for scope in scopes):
                with guarded(lambda lock: self._inheritance.before_deletion(name)):
                    return await handler(command)
        return await handler(command)

    async def _check_new_tokens(self, command: commands.Set, caller: Token | None) -> None:
        tokens = [one for one in command.changes if isinstance(one, list) and one[:1] == [TOKEN]]
        for change in requested_changes(tokens):
            new = unpack_token("", change.text)
            if new is not None and caller is not None and caller.expires and not new.is_expired(caller.expires):
                raise NotPermitted("a token that expires cannot create one that is valid for longer")

    async def _quota(self, command: commands.Quota) -> Fields:
        await self._settings.complete()
        return {"held": await self._holdings.held_bytes(Scope.unpack(command.scope))}

    async def _supported(self, command: commands.Tenants) -> Fields:
        """Does nothing. Clients of release 1.5 ask whether the node supports tenants."""
        return {}

    # ---- queries

    async def _read_settings(self, scope: Scope, command: commands.Settings, handler: Handler) -> Fields:
        subject = command.subject
        if subject in (LABELS, LIMIT, CACHE, INCOMPLETE):
            return await self._commands.settings(command, partial(self._listing.contains, scope))
        if subject in self._rules.visible:
            return await self._commands.settings(command, partial(self._rules.shows, scope, subject))
        raise NotPermitted(WHOLE_CLUSTER)

    async def _nvme_target(self, scope: Scope, command: commands.NvmeTarget, handler: Handler) -> Fields:
        await self._listing.describe(commands.Describe(identity=command.identity, scope=command.scope))
        return await handler(command)

    async def _jobs(self, scope: Scope, command: commands.Jobs, handler: Handler) -> Fields:
        answer = await handler(command)
        own = {work.id for work in self._runner.of_volumes() if self._listing.contains(scope, work.volume)}

        def is_own(job: Fields) -> bool:
            kind = self._runner.kinds.get(job.get("kind", ""))
            name = self._settings.name_of(job.get("target", "")) if kind is not None and kind.of_volumes else b""
            return job["id"] in own or (bool(name) and self._listing.contains(scope, name))

        return answer | {"jobs": list(filter(is_own, answer["jobs"]))}

    # ---- volumes

    async def _working(self, lock: ClusterLock, scope: Scope, name: bytes) -> int:
        """The vid of a working volume in the scope."""
        found = await self._vdis.lookup(lock, name)  # first, because it finishes an interrupted rename
        self._terms.check_visible(scope, name, found.header)
        if found.outcome is not LookupOutcome.FOUND:
            raise VdiNotFound(f"there is no volume {decode_name(name)}")
        return found.vid

    async def _on_a_volume(self, scope: Scope, command: commands.OfVolume, handler: Handler) -> Fields:
        async def guard(lock: ClusterLock) -> None:
            self._terms.check_visible(scope, command.name, (await self._vdis.lookup(lock, command.name)).header)

        with guarded(guard):
            return await handler(command)

    async def _attachment(
        self,
        change: Callable[[Any, Review], Awaitable[Fields]],
        scope: Scope,
        command: commands.OfVolume,
        handler: Handler,
    ) -> Fields:
        return await self._on_a_volume(scope, command, lambda same: change(same, self._terms.attachments))

    async def _delete(self, scope: Scope, command: commands.Delete, handler: Handler) -> Fields:
        which = which_of(command)
        left: list[InodeHeader] = []

        async def guard(lock: ClusterLock) -> None:
            found = await self._vdis.lookup(lock, *which)
            self._terms.check_visible(scope, which.name, found.header)
            if self._vdis.state.vdis.readonly(to_delete(found)):
                if not self._holdings.is_tenants(found.found()[1]):
                    raise NotPermitted("the operator has taken this snapshot; it does not count against the quota")
                return
            left[:] = await self._listing.snapshots_of(which.name)
            if scope.labels and any(not one.create_time or self._holdings.is_tenants(one) for one in left):
                # They have no labels of their own, and would leave scope and quota.
                raise VdiLocked("the volume has snapshots; delete them first")
            await self._inheritance.before_deletion(which.name)

        with guarded(guard):
            answer = await handler(command)
        for one in left:
            temporary = is_temporary(decode_name(one.tag)) and not self._holdings.is_tenants(one)
            if temporary and not command.keep_temporary:
                with suppress(RequestError):  # a backup still reads it, and removes it later
                    await self._commands.delete(Which(which.name, b"", one.snap_id), How(vid=one.vdi_id))
        return answer

    async def _roll_back(self, scope: Scope, command: commands.Rollback, handler: Handler) -> Fields:
        which = which_of(command)

        async def guard(lock: ClusterLock) -> None:
            await self._working(lock, scope, which.name)
            note = self._settings.text(INCOMPLETE, which.name) or STREAM_RESTORE
            if not note.startswith(STREAM_RESTORE):
                raise VdiLocked(f"it {note.partition(DETAILS)[0]}")
            found = [(await self._vdis.lookup(lock, *one)).found() for one in (Which(which.name), which)]
            luks = await self._listing.encryption([ListedVdi(*one) for one in found])
            size, new_size = (visible_bytes(header, luks.get(vid)) for vid, header in found)
            records = await self._shares.admit(ids=1)
            records += await self._holdings.growth(scope, self._terms.identity_of(which.name).decode(), size, new_size)
            await self._settings.change_in_batches(records + self._inheritance.before_rollback(found[1][1]))

        with guarded(guard):
            return await handler(command)

    async def _rename(self, scope: Scope, command: commands.Rename, handler: Handler) -> Fields:
        name, new = command.name, command.new

        async def guard(lock: ClusterLock) -> None:
            await self._working(lock, scope, name)
            its = self._terms.labels_of(name)
            self._terms.check_place(scope, new, its, (decode_name(name), its))
            if new != name and not self._vdis.state.vdis.has_name(new):  # else the handler answers
                self._terms.check_new_name(scope, new)
                await self._settings.change_in_batches(self._terms.surplus_names(name))

        with guarded(guard):
            return await handler(command)

    async def _change_settings(self, scope: Scope, command: commands.If, handler: Handler) -> Fields:
        """The command ``if``, for the settings of one volume."""
        expected, changes = expectations(command.expect), requested_changes(command.changes)
        name, vid, note = expected[0]
        if command.then is not None or len(expected) != 1 or len(changes) != 1 or changes[0].name != name:
            raise NotPermitted("the caller may change only one setting of one volume at a time")
        async with self._vdis.sequencer.exclusive() as lock:
            now = await self._working(lock, scope, name)
            if vid not in (None, now) or note not in (None, self._settings.text(INCOMPLETE, name) or ""):
                return {"differ": [name]}
            await self._settings.change(self._terms.setting(scope, changes[0]))
        await self._vdis.barrier.wait()
        return {}

    async def _set(self, scope: Scope, command: commands.Set, handler: Handler) -> Fields:
        """The command ``set``, for the tables of modules."""
        changes, reviews = requested_changes(command.changes), self._rules.reviews
        if any(one.subject not in reviews for one in changes):
            raise NotPermitted(WHOLE_CLUSTER)
        async with self._vdis.sequencer.exclusive() as lock:
            stored: list[Change] = []
            for review in dict.fromkeys(reviews[one.subject] for one in changes):
                its = [one for one in changes if reviews[one.subject] == review]
                stored += await review(lock, scope, its, command.bearer is not None)
            await self._settings.change(stored)
        await self._vdis.barrier.wait()
        return {}


async def _of_a_module(allowed: Allowed, scope: Scope, command: Command, handler: Handler) -> Fields:
    async def guard(lock: ClusterLock) -> None:
        if allowed.check is not None:
            await allowed.check(lock, scope, command)

    with guarded(guard), reserve.admitting(reserve.ordinary) if allowed.charge is Charge.ADMITTED else nullcontext():
        return await handler(command)


async def _unchanged(scope: Scope, command: Command, handler: Handler) -> Fields:
    return await handler(command)
