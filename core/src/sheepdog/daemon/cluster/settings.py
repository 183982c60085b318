"""What operators have set and no inode has room for: labels, limits, schedules.

A setting is a text under a subject and a name. All members have the same, changed in the order of all changes, and each
keeps them in its base directory. So nobody has to ask when one is needed, and the cluster knows them again when all
sheep are started anew: each brings in what it has that is newer. The settings are *complete* when all members have done
so. Until then a setting may be missing or outdated, which attachments cannot tolerate.

The subjects in ``OF_VOLUMES`` speak of the volume that has the name: they go when it is deleted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

import anyio
import cbor2

from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.sections import Sections
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    ClusterUnavailable,
    InvalidParameters,
    PayloadTooLarge,
    ProtocolError,
    RequestError,
    SheepdogError,
)
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.features import Feature
from sheepdog.model.node import NodeId
from sheepdog.model.setting_texts import check_requested
from sheepdog.model.settings import (
    CHANGE_BYTES_MAX,
    FORMER,
    NAME_BYTES_MAX,
    OF_VOLUMES,
    RENAMED,
    RENAMING,
    SINCE_1_2,
    TEXT_BYTES_MAX,
    TOTAL_BYTES_MAX,
    Change,
    change_bytes,
)
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

SET = "setting.set"
KNOWN = "setting.known"  # what a sheep has that was set before

GONE_MAX = 1000  # settings that are remembered as taken back, for sheep that were away then
RETRY_S = 5.0
COMPLETE_S = 20.0  # how long a command waits for complete settings


class Setting(NamedTuple):
    """A text, or ``None`` where there was one. The higher version of two is the later one."""

    version: int
    text: str | None


Key: TypeAlias = tuple[str, bytes]  # subject and name

FORGOTTEN: Key = ("forgotten", b"")
"""A removed setting that stands for all removals which are no longer listed, and has the highest of their versions."""


class Settings:
    """Of one sheep."""

    def __init__(
        self, state: SheepState, membership: Membership, sections: Sections, backend: Backend, spawn: Spawn
    ) -> None:
        self._state = state
        self._membership = membership
        self._sections = sections
        self._backend = backend
        self._spawn = spawn
        self._settings: dict[Key, Setting] = {}
        self._by_subject: dict[str, dict[bytes, Setting]] = {}  # those that are in force
        self._bytes = 0
        self._newest = 0  # version
        self._saving = anyio.Lock()
        self._changes = 0
        self._saved = (0, 0)  # cluster and count of changes that the file is about
        self._brought = 0  # the cluster that knows what our file says, or is about to
        self._replaceable = 0  # the cluster that knows it by now
        self._followers: dict[str, Callable[[bytes | None], None]] = {}
        membership.extra("settings", lambda: list(self._settings.items()), self._restore)
        self._merged: set[NodeId] = set()  # the members that have brought in their files, until all have
        membership.extra("settings_merged", self._export_merged, self._restore_merged)
        membership.on_left(lambda _: self._check_complete())
        sections.register(SET, self._apply_set)
        sections.register(KNOWN, self._apply_known)
        state.observe(self._changed)

    def of(self, subject: str) -> Mapping[bytes, Setting]:
        """All that are in force, by name."""
        return self._by_subject.get(subject, {})

    def text(self, subject: str, name: bytes) -> str | None:
        """The one of that name."""
        setting = self.of(subject).get(name)
        return None if setting is None else setting.text

    def follow(self, subject: str, changed: Callable[[bytes | None], None]) -> None:
        """``changed(name)`` is called when the setting of that name changes, ``changed(None)`` when all may have."""
        self._followers[subject] = changed

    async def change(self, changes: Sequence[Change]) -> None:
        """All of this is set, on this sheep's disk too, or nothing is.

        :raises RequestError: AGAIN if one has another version by now than was expected.
        :raises InvalidParameters: something is too long, or there are too many.
        """
        await self._submit(changes)
        await self._save()

    async def change_even_if_full(self, changes: Sequence[Change]) -> None:
        """As ``change``, but only logs it if this sheep cannot store its file. The other members store theirs."""
        await self._submit(changes)
        await self.store()

    async def _submit(self, changes: Sequence[Change]) -> None:
        for change in changes:
            try:
                length = len((change.text or "").encode())
            except UnicodeEncodeError:
                raise InvalidParameters(f"{change.text!r:.80} is not UTF-8, which this operation needs") from None
            if len(change.name) > NAME_BYTES_MAX or length > TEXT_BYTES_MAX:
                raise InvalidParameters(f"a setting has at most {TEXT_BYTES_MAX} bytes, its name {NAME_BYTES_MAX}")
        await self.complete()  # else a file that is merged later could have higher versions
        try:
            await self._sections.submit(SET, ctime=self._state.ctime, changes=[list(change) for change in changes])
        except PayloadTooLarge:
            raise InvalidParameters(f"one change of settings is limited to {CHANGE_BYTES_MAX} bytes") from None

    async def complete(self) -> None:
        """Waits until the settings are complete.

        :raises ClusterUnavailable: that takes too long.
        """
        with anyio.move_on_after(COMPLETE_S):
            while not self._state.settings_complete:
                await anyio.sleep(0.05)
            return
        raise ClusterUnavailable("the cluster is starting, and its members have not merged their settings; try again")

    async def current(self) -> None:
        """Waits until this sheep has every change that was acknowledged, which one that was frozen may lack.

        :raises ClusterUnavailable: that takes too long.
        """
        with anyio.move_on_after(COMPLETE_S):
            while not (self._state.serving and self._state.settings_complete):
                await anyio.sleep(0.05)
            return
        raise ClusterUnavailable("this sheep is not certain that it is a member of a running cluster; try again")

    def volume_gone(self, name: bytes) -> None:
        """Every member knows by now, in the order of all changes, that there is no such volume."""
        text = decode_name(name)
        former = [old for old, setting in self.of(FORMER).items() if setting.text == text]
        subjects = [subject for subject in OF_VOLUMES if name in self.of(subject)]
        if former or set(subjects) - set(SINCE_1_2):
            self._put([(FORMER, old, None) for old in former] + [(subject, name, None) for subject in subjects])
        elif subjects:
            # Sheep of release 1.1 change nothing here, and all members must go on counting versions alike.
            for subject in subjects:
                self._take((subject, name), Setting(self.of(subject)[name].version, None))
            self._spawn(self.store)

    def volume_made(self, name: bytes) -> None:
        """As ``volume_gone``: there is one."""
        if name in self.of(FORMER):
            self._put([(FORMER, name, None)])

    def volume_renamed(self, name: bytes, target: bytes, numbers: str) -> None:
        """As ``volume_gone``: it has another name, by which its settings are found.

        :param numbers: of the volume and its snapshots.
        """
        text = decode_name(target)
        moved = [(subject, self.text(subject, name)) for subject in OF_VOLUMES if name in self.of(subject)]
        former = [old for old, setting in self.of(FORMER).items() if setting.text == decode_name(name)]
        self._put(
            [
                *((subject, name, None) for subject, _ in moved),
                *((subject, target, its) for subject, its in moved),
                *((FORMER, old, text) for old in [*former, name] if old != target),
                *((FORMER, target, None) for _ in range(target in self.of(FORMER))),
                (RENAMED, target, numbers),
                (RENAMED, name, None),
                (RENAMING, name, None),
            ]
        )

    def present_name(self, name: bytes) -> bytes:
        """What the volume is called that had the name last; the name itself if one has it now, or never had."""
        text = self.text(FORMER, name)
        return name if text is None else encode_name(text)

    # ---- on every member

    async def _apply_set(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "ctime") != self._state.ctime:
            raise InvalidParameters("the cluster was formatted in the meantime")
        changes = unpack_changes(fields.get("changes"))
        total = self._bytes
        for change in changes:
            now = self.of(change.subject).get(change.name)
            if change.version is not None and change.version != (now.version if now else 0):
                raise RequestError(
                    "another command changed it in the meantime: check its state and try again", result=Result.AGAIN
                )
            total += _size(change.name, change.text) - (_size(change.name, now.text) if now else 0)
        if total > max(TOTAL_BYTES_MAX, self._bytes):
            raise InvalidParameters(f"the settings of the cluster are limited to {TOTAL_BYTES_MAX >> 20} MiB")
        self._put([(change.subject, change.name, change.text) for change in changes])

    def _put(self, changes: Iterable[tuple[str, bytes, str | None]]) -> None:
        """All get one new version."""
        version = self._newest + 1
        for subject, name, text in changes:
            self._take((subject, name), Setting(version, text))
        if self._newest == version:
            self._spawn(self.store)

    async def _apply_known(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "ctime") != self._state.ctime:
            return
        for key, setting in _settings(fields.get("settings")):
            if self._is_news(key, setting):
                self._take(key, setting)
        if fields.get("last"):
            self._merged.add(sender)
            self._check_complete()
        self._spawn(self.store)

    def _check_complete(self) -> None:
        members = self._membership.members()
        # Releases up to 1.1.0 do not report the end of their file, and their clusters have no attachments.
        old = not all(Feature.ATTACHMENTS in member.greeting.knows for member in members)
        if old or (members and all(member.node.id in self._merged for member in members)):
            self._state.settings_complete = True

    def _export_merged(self) -> bool | list[bytes]:
        return self._state.settings_complete or [node.pack() for node in sorted(self._merged)]

    def _restore_merged(self, value: Any) -> None:  # Any: what CBOR carries
        self._state.settings_complete = value is True
        self._merged = {NodeId.unpack(node) for node in value} if isinstance(value, list) else set()
        self._check_complete()

    def _is_news(self, key: Key, setting: Setting) -> bool:
        known = self._settings.get(key)
        return known is None or (known.version, known.text is None) < (setting.version, setting.text is None)

    def _take(self, key: Key, setting: Setting) -> None:
        self._keep(key, setting)
        if key[0] in self._followers:
            self._followers[key[0]](key[1])

    def _keep(self, key: Key, setting: Setting) -> None:
        subject, name = key
        before = self._settings.pop(key, None)  # so that the newest are the last
        self._settings[key] = setting
        self._newest = max(self._newest, setting.version)
        self._changes += 1
        self._bytes += _size(name, setting.text) - (_size(name, before.text) if before else 0)
        live = self._by_subject.setdefault(subject, {})
        if setting.text is None:
            live.pop(name, None)
        else:
            live[name] = setting

    def _restore(self, value: Any) -> None:  # Any: what CBOR carries
        self._settings = {}
        self._by_subject = {}
        self._bytes = self._newest = 0
        self._brought = self._replaceable = 0
        for key, setting in _settings(value or []):
            self._keep(key, setting)
        for changed in self._followers.values():
            changed(None)

    def reset(self) -> None:
        """The cluster was formatted."""
        self._restore(None)
        self._restore_merged(True)

    # ---- the file

    def _changed(self) -> None:
        state = self._state
        if state.status is ClusterStatus.OK and not state.joining and self._brought != state.ctime:
            self._brought = state.ctime
            self._spawn(self._bring_in)

    async def _bring_in(self) -> None:
        """The cluster knows what this sheep's file says, which is not replaced before that."""
        ctime, restarted = self._brought, not self._state.settings_complete
        stored: list[tuple[Key, Setting]] = []
        async with self._saving:
            while self._brought == ctime:
                try:
                    data = await self._backend.executor.run(self._backend.storedir.read_settings)
                    stored = _unpack(data, ctime)
                    # During a restart of all sheep, the member that has an unknown setting may just be late.
                    forgotten = _forgotten_up_to(self._settings.items()) if self._state.settings_complete else 0
                    newer = [
                        (key, setting)
                        for key, setting in stored
                        if self._is_news(key, setting) and (key in self._settings or setting.version > forgotten)
                    ]
                    newer.sort(key=lambda one: one[0] == FORGOTTEN)  # it is true only together with all the others
                    for some in _pieces(newer):
                        await self._sections.submit(KNOWN, ctime=ctime, settings=some)
                    if not self._state.settings_complete:
                        await self._sections.submit(KNOWN, ctime=ctime, settings=[], last=True)
                    self._replaceable = ctime if self._brought == ctime else 0
                    break
                except SheepdogError as error:
                    logger.info("the stored settings have not reached the cluster yet: %s", error)
                    await anyio.sleep(RETRY_S)
        await self.store()
        if restarted:
            await self._remove_revived(ctime, stored)

    async def _remove_revived(self, ctime: int, stored: Sequence[tuple[Key, Setting]]) -> None:
        """Removes what an older file has brought back, although this sheep's file was written after its removal."""
        forgotten, keys = _forgotten_up_to(stored), {key for key, _ in stored}
        while forgotten and self._brought == ctime:
            try:
                await self.complete()
                revived = [
                    (key, Setting(setting.version, None))
                    for key, setting in self._settings.items()
                    if setting.text is not None and setting.version <= forgotten and key not in keys
                ]
                for some in _pieces(revived):
                    await self._sections.submit(KNOWN, ctime=ctime, settings=some)
                return
            except SheepdogError as error:
                logger.info("outdated settings are not removed yet: %s", error)
                await anyio.sleep(RETRY_S)

    async def store(self) -> None:
        """The file has what is set now, or the log says why not. The other members have the settings too."""
        try:
            await self._save()
        except SheepdogError as error:
            logger.warning("cannot store the settings of the cluster: %s", error)

    async def _save(self) -> None:
        """The file has what is set now. Who comes while it is being written shares the next time."""
        async with self._saving:
            state = self._state
            now = (state.ctime, self._changes)
            if self._saved == now or self._replaceable != state.ctime:
                return
            self._forget_old()
            content = [state.ctime, list(self._settings.items())]  # now: a format can come before the worker runs
            write = self._backend.storedir.write_settings
            await self._backend.executor.run(lambda: write(cbor2.dumps(content)))
            self._saved = now

    def _forget_old(self) -> None:
        gone = len(self._settings) - sum(map(len, self._by_subject.values()))
        if gone > 2 * GONE_MAX:
            removed = (key for key, setting in self._settings.items() if setting.text is None and key != FORGOTTEN)
            old = [*islice(removed, gone - GONE_MAX), FORGOTTEN]
            version = max(self._settings.pop(key).version for key in old if key in self._settings)
            self._settings[FORGOTTEN] = Setting(version, None)


def _forgotten_up_to(settings: Iterable[tuple[Key, Setting]]) -> int:
    """A setting up to this version that is not among these was removed so long ago that no trace of it is left."""
    removed = {key: setting.version for key, setting in settings if setting.text is None}
    estimate = min(removed.values()) if len(removed) >= GONE_MAX else 0  # release 1.2 does not record the version
    return max(estimate, removed.get(FORGOTTEN, 0))


def _size(name: bytes, text: str | None) -> int:
    return 0 if text is None else len(name) + len(text)


def _list(value: Any) -> list[Any]:  # Any: what CBOR carries, as in what follows
    """:raises ProtocolError: it is none."""
    if not isinstance(value, list):
        raise ProtocolError("a list of settings is missing")
    return value


def unpack_changes(value: Any) -> list[Change]:
    """Changes as lists of their fields.

    :raises ProtocolError: these are none.
    """
    found = []
    for one in _list(value):
        match one:
            case [str(subject), bytes(name), str() | None as text, int() | None as version]:
                found.append(Change(subject, name, text, version))
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid change of a setting")
    return found


def requested_changes(value: Any) -> list[Change]:
    """As ``unpack_changes``, for the changes in a management command.

    :raises InvalidParameters: there are too many, or one is not for a client to make.
    """
    changes = unpack_changes(_list(value)[: 2 * CHANGE_BYTES_MAX // 32 + 1])  # each takes at least 32 bytes
    if sum(map(change_bytes, changes)) > 2 * CHANGE_BYTES_MAX:  # what one broadcast can carry
        raise InvalidParameters(f"one change of settings is limited to {CHANGE_BYTES_MAX} bytes")
    for change in changes:
        check_requested(change)
    return changes


def _settings(value: Any) -> list[tuple[Key, Setting]]:
    """:raises ProtocolError: these are none."""
    found = []
    for one in _list(value):
        match one:
            case [[str(subject), bytes(name)], [int(version), str() | None as text]]:
                found.append(((subject, name), Setting(version, text)))
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid setting")
    return found


def _pieces(settings: Iterable[tuple[Key, Setting]]) -> Iterator[list[tuple[Key, Setting]]]:
    """Each fits into one change."""
    piece: list[tuple[Key, Setting]] = []
    size = 0
    for one in settings:
        length = len(cbor2.dumps(one))
        if piece and size + length > CHANGE_BYTES_MAX:
            yield piece
            piece, size = [], 0
        piece.append(one)
        size += length
    if piece:
        yield piece


def _unpack(data: bytes, ctime: int) -> list[tuple[Key, Setting]]:
    """What the file says of this cluster. A damaged one says nothing: the others have it, too."""
    if not data:
        return []
    try:
        cluster, settings = cbor2.loads(data)
        return _settings(settings) if cluster == ctime else []
    except (cbor2.CBORDecodeError, ProtocolError, TypeError, ValueError) as error:
        logger.error("the settings file is damaged, using the settings of the other sheep: %s", error)
        return []
