"""What operators and jobs have set: labels, limits, schedules, attachments, tokens, the trash and more.

A setting is a text under a subject and a name (``model.settings``). All members have the same ones, changed in the
cluster's order, so a read never has to ask. After an outage the settings are *complete* when the cluster has decided
what they are. Until then a setting may be missing or outdated, which attachments cannot tolerate.

The subjects in ``OF_VOLUMES`` belong to the volume that has the name: they follow a rename, and go when it is deleted.
A schedule for a pattern or for labels belongs to no volume, even if a volume has the same name.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.admission import MetadataPort
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields, Greeting
from sheepdog.daemon.control.metadata import reserve
from sheepdog.daemon.control.metadata.changes import unpack_changes
from sheepdog.daemon.control.metadata.ordered import OrderedSettings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterUnavailable, InvalidParameters, PayloadTooLarge, RequestError, SheepdogError
from sheepdog.model.modules import install_advice, module_of
from sheepdog.model.node import NodeId
from sheepdog.model.ownership import is_made_by_tenant
from sheepdog.model.schedule import is_selector
from sheepdog.model.settings import (
    CHANGE_BYTES_MAX,
    FORMER,
    IDENTITY,
    NAME_BYTES_MAX,
    RENAMED,
    RENAMING,
    RUN,
    SCHEDULE,
    SPENT,
    TENANT_BYTES,
    TEXT_BYTES_MAX,
    TOTAL_BYTES_MAX,
    Change,
    batches,
)
from sheepdog.model.spent_ids import SpentIds
from sheepdog.toolkit.settings_view import Edit, Setting, Written, size_of
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

SET = "setting.set"
COMPLETE_S = 20.0  # how long a command waits for complete settings


def lacks_module(node: NodeId, module: str) -> RequestError:
    """The refusal of something that a module would have to act on."""
    why = f"{node.text} lacks the module {module}; run '{install_advice(module)}' there, and restart the node"
    return RequestError(why, result=Result.NO_SUPPORT)


class Recorded(Protocol):
    """State that all members change in the cluster's order, and that has rows only to outlast an outage."""

    def edits(self) -> Iterable[Edit]:
        """The rows that differ from the state."""

    def resume(self) -> None:
        """The rows have come into force after an outage. The state takes from them what it lacks."""


class Settings(MetadataPort):
    """The settings as one node has them."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        barrier: Barrier,
        ordered: OrderedSettings,
        spawn: Spawn,
        modules: Container[str],
    ) -> None:
        """:param modules: the names of the modules that this node has."""
        self._state = state
        self._sequencer = membership.sequencer
        self._barrier = barrier
        self.bytes_max = TOTAL_BYTES_MAX
        """The room for all settings, without the reserve."""
        self.essential: set[tuple[str, bytes]] = set()
        """The subject and the prefix of the row names of each module's table that may use the reserve."""
        self._spawn = spawn
        self._view = state.settings
        self.recorded: list[Recorded] = []
        self._ordered = ordered
        self.of: Callable[[str], Mapping[bytes, Setting]] = self._view.of
        """All settings of a subject, by name."""
        self.text: Callable[[str, bytes], str | None] = self._view.text
        """The text of the setting with that subject and name."""
        self.present_name = self._view.present_name
        self._modules = modules
        membership.metadata = self
        membership.loaders.append(ordered.load)
        membership.extra("metadata", ordered.export, ordered.restore)
        membership.sequencer.register(SET, self._apply_set)

    # ---- reads

    @property
    def size_bytes(self) -> int:
        """How much of ``bytes_max`` is used."""
        return self._view.size_bytes

    @property
    def written(self) -> Written:
        return self._view.written

    def is_tenants_volume(self, name: bytes) -> bool:
        """Whether a tenant has created the volume of that name."""
        return is_made_by_tenant(self.text(TENANT_BYTES, (self.text(IDENTITY, name) or "").encode()))

    def follow(self, subject: str, changed: Callable[[bytes | None], None]) -> None:
        """``changed(name)`` is called when the setting of that name changes, ``changed(None)`` when all may have."""
        self._view.followers.setdefault(subject, []).append(changed)

    def lacking_modules(self) -> list[str]:
        """The modules that have rows, and that this node does not have."""
        return sorted({one for one in map(module_of, self._view.subjects()) if one and one not in self._modules})

    def name_of(self, identity: str) -> bytes:
        """The name of the volume with that id; empty if there is none."""
        return self._view.names.get(identity, b"")

    def labelled(self, key: str, value: str) -> Sequence[bytes]:
        """The sorted names that have the label, or with an empty value its key. Do not await while using them."""
        return self._view.labelled.get((key, value), ())

    def trashed_text(self, identity: str, subject: str) -> str | None:
        """A setting of the volume in the trash that has this id."""
        return self._ordered.trashed_text(identity, subject)

    def stored(self, subject: str) -> dict[bytes, str]:
        """The texts in this node's own copy, which need not be in force. They may be outdated."""
        return self._ordered.own.texts(subject)

    async def complete(self) -> None:
        """Waits until the settings are complete.

        :raises ClusterUnavailable: that takes too long.
        """
        with anyio.move_on_after(COMPLETE_S):
            while not self._state.settings_complete:
                await anyio.sleep(0.05)
            return
        raise ClusterUnavailable(
            "the cluster is starting, and its members have not agreed on their settings; try again"
        )

    async def current(self) -> None:
        """Waits until this sheep has every change that was acknowledged, which one that was frozen may lack.

        :raises ClusterUnavailable: that takes too long.
        """
        with anyio.move_on_after(COMPLETE_S):
            while not (self._state.serving and self._state.settings_complete):
                await anyio.sleep(0.05)
            return
        raise ClusterUnavailable("this sheep is not certain that it is a member of a running cluster; try again")

    # ---- changes

    async def change(self, changes: Sequence[Change]) -> None:
        """Applies all changes or none, and stores them on all members.

        :raises RequestError: AGAIN if one has another version by now than was expected.
        :raises InvalidParameters: something is too long, or there are too many.
        """
        await self.change_even_if_full(changes)
        await self._ordered.save()

    async def change_even_if_full(self, changes: Sequence[Change]) -> None:
        """As ``change``, but only logs it if this sheep cannot store its file. The other members store theirs."""
        for change in changes:
            if change.text is not None and (module := module_of(change.subject)) and module not in self._modules:
                raise lacks_module(self._state.me.id, module)
            try:
                length = len((change.text or "").encode())
            except UnicodeEncodeError:
                raise InvalidParameters(f"{change.text!r:.80} is not UTF-8, which this operation needs") from None
            if len(change.name) > NAME_BYTES_MAX or length > TEXT_BYTES_MAX:
                raise InvalidParameters(f"a setting has at most {TEXT_BYTES_MAX} bytes, its name {NAME_BYTES_MAX}")
        await self.complete()
        part = await reserve.reserve_for(changes, self._view, self.essential)
        try:
            await self._sequencer.submit(SET, ctime=self._state.ctime, changes=list(map(list, changes)), reserve=part)
        except PayloadTooLarge:
            raise InvalidParameters(f"one change of settings is limited to {CHANGE_BYTES_MAX} bytes") from None
        if not await self._barrier.wait():
            raise ClusterUnavailable("the change is in force, but a member has not confirmed it; repeat the command")

    async def change_in_batches(self, changes: Iterable[Change]) -> None:
        """As ``change_even_if_full`` for any number of changes. Only each batch is atomic."""
        for batch in [*batches(changes)]:
            await self.change_even_if_full(batch)

    async def store(self) -> None:
        """Writes the current settings to the file.

        A failure is only logged, because the other members have them too.
        """
        try:
            await self._ordered.save()
        except SheepdogError as error:
            logger.warning("cannot store the settings of the cluster: %s", error)

    # ---- on every member, in the cluster's order

    async def _apply_set(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "ctime") != self._state.ctime:
            raise InvalidParameters("the cluster was formatted in the meantime")
        changes = unpack_changes(fields.get("changes"))
        total = self._view.size_bytes
        for change in changes:
            now = self.of(change.subject).get(change.name)
            if change.version is not None and change.version != (now.version if now else 0):
                raise RequestError(
                    "another command changed it in the meantime: check its state and try again", result=Result.AGAIN
                )
            total += size_of(change.subject, change.name, change.text)
            total -= size_of(change.subject, change.name, now.text if now else None)
        if total > max(self.bytes_max, self._view.size_bytes):
            part = min(messages.integer(fields, "reserve"), reserve.ALL)
            if total > self.bytes_max + self.bytes_max // 8 * part:
                raise InvalidParameters(f"the settings of the cluster are limited to {self.bytes_max >> 20} MiB")
        with self._keeping_selectors(*(change.name for change in changes if change.subject == IDENTITY)):
            self._ordered.put([(change.subject, change.name, change.text) for change in changes])
        self._spawn(self.store)

    @contextmanager
    def _keeping_selectors(self, *names: bytes) -> Iterator[None]:
        """The block moves the rows of volumes with these names. Schedules that only have the same name stay."""
        keys = [(subject, name) for name in names if is_selector(name) for subject in (SCHEDULE, SCHEDULE + RUN)]
        before = {key: self.text(*key) for key in keys}
        yield
        if edits := [(*key, text) for key, text in before.items() if text != self.text(*key)]:
            self._ordered.put(edits)

    def record(self) -> None:
        """Writes the recorded state into its rows. The position always advances, so it stays equal on all members."""
        if self._ordered.in_force:
            self._ordered.put([edit for part in self.recorded for edit in part.edits()])
            self._spawn(self.store)

    def record_after(self, *changes: str) -> None:
        """``record`` follows each broadcast that has one of these names."""
        self._sequencer.after |= dict.fromkeys(changes, self.record)

    def volume_gone(self, name: bytes) -> None:
        """Removes the settings of a deleted volume. Every member calls this at the same point in the order."""
        with self._keeping_selectors(name):
            self._ordered.volume_gone(name, [(FORMER, old, None) for old in self.former_names(name)])
        self._spawn(self.store)

    def volume_made(self, name: bytes) -> None:
        """As ``volume_gone``, for a new volume. Its name no longer leads to a renamed one."""
        if name in self.of(FORMER):
            self._ordered.put([(FORMER, name, None)])
            self._spawn(self.store)

    def volume_renamed(self, name: bytes, target: bytes, numbers: str) -> None:
        """As ``volume_gone``, for a renamed volume, whose settings move to the new name.

        :param numbers: the vids of the volume and its snapshots.
        """
        more: list[Edit] = [
            (FORMER, old, decode_name(target)) for old in [*self.former_names(name), name] if old != target
        ]
        if target in self.of(FORMER):
            more.append((FORMER, target, None))
        more += [(RENAMED, target, numbers), (RENAMED, name, None), (RENAMING, name, None)]
        if is_selector(name) and not is_selector(target):
            more += [(subject, target, self.text(subject, target)) for subject in (SCHEDULE, SCHEDULE + RUN)]
        with self._keeping_selectors(name, target):
            self._ordered.volume_renamed(name, target, more)
        self._spawn(self.store)

    def former_names(self, name: bytes) -> list[bytes]:
        """The sorted names under which clients can still open the volume."""
        text = decode_name(name)
        return sorted(old for old, setting in self.of(FORMER).items() if setting.text == text)

    def reset(self) -> None:
        """The cluster was formatted, and has its new identity and features."""
        self._ordered.start_empty()

    # ---- for the membership

    def greeting(self) -> tuple[int, ...]:
        return self._ordered.greeting()

    def supersedes(self, greeting: Greeting) -> bool | None:
        return self._ordered.supersedes(greeting)

    def is_awaited(self) -> bool:
        return self._ordered.newer() is not None

    def is_current(self) -> bool:
        return self._ordered.is_current()

    def pending_spent(self) -> Container[int]:
        return SpentIds.of_rows(self._ordered.pending(SPENT))

    async def begin(self, epoch: int) -> None:
        resumes = not self._ordered.in_force
        self._ordered.begin(epoch)
        for part in self.recorded if resumes else ():
            part.resume()
        self.record()
        await self.store()

    async def ensure_stored(self) -> None:
        if not self._ordered.saved:
            await self.store()
