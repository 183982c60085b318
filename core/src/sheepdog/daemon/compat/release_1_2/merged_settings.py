"""Keeps the settings as releases 1.1 and 1.2 do, until the cluster has the feature ``metadata``.

Each node rewrites the whole file ``settings`` after a change. After an outage, each member brings in what its file has
that is newer, and the settings are complete when all have done so. A removed setting leaves a tombstone for that.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import anyio
import cbor2

from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.metadata.changes import as_list
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.features import Feature
from sheepdog.model.node import NodeId
from sheepdog.model.settings import OF_VOLUMES, SINCE_1_2, TRASHED_SETTING, batches_by
from sheepdog.model.trash import setting_key
from sheepdog.toolkit.settings_view import Edit, Key, Setting, View

logger = logging.getLogger(__name__)

KNOWN = "setting.known"  # settings from a sheep's file

GONE_MAX = 1000  # tombstones that are kept for sheep that have missed the removals
RETRY_S = 5.0

FORGOTTEN: Key = ("forgotten", b"")
"""A removed setting that stands for all removals which are no longer listed, and has the highest of their versions."""


class MergedSettings:
    """The settings of one node, with their tombstones."""

    def __init__(self, state: SheepState, membership: Membership, view: View, backend: Backend, spawn: Spawn) -> None:
        self.newest = 0  # version
        self._state = state
        self._membership = membership
        self._sequencer = membership.sequencer
        self._view = view
        self._backend = backend
        self._spawn = spawn
        self._settings: dict[Key, Setting] = {}
        self._saving = anyio.Lock()
        self._changes = 0
        self._saved = (0, 0)  # the cluster and the count of changes in the file
        self._brought = 0  # the cluster to which the file's settings are being sent
        self._replaceable = 0  # the cluster that has received them
        self._may_have_file = True
        self._merged: set[NodeId] = set()  # the members that have brought in their files, until all have
        membership.extra("settings", lambda: list(self._settings.items()) if self._in_use else [], self._restore)
        membership.extra("settings_merged", self._export_merged, self._restore_merged)
        membership.on_left(lambda _: self._check_complete())
        self._sequencer.register(KNOWN, self._apply_known)
        state.observe(self._changed)

    @property
    def _in_use(self) -> bool:
        return Feature.METADATA not in self._state.features.on

    def trashed_text(self, identity: str, subject: str) -> str | None:
        return self._view.text(TRASHED_SETTING, setting_key(identity, subject))

    # ---- on every member

    def put(self, edits: Iterable[Edit]) -> None:
        """Applies the edits, which all get the same new version."""
        version = self.newest + 1
        for subject, name, text in edits:
            self._take((subject, name), Setting(version, text))

    def volume_gone(self, name: bytes, more: Sequence[Edit]) -> None:
        subjects = [subject for subject in OF_VOLUMES if name in self._view.of(subject)]
        if more or set(subjects) - set(SINCE_1_2):
            self.put([*more, *((subject, name, None) for subject in subjects)])
        else:
            # Sheep of release 1.1 change nothing here, and all members must keep counting versions alike.
            for subject in subjects:
                self._take((subject, name), Setting(self._view.of(subject)[name].version, None))

    def volume_renamed(self, name: bytes, target: bytes, more: Sequence[Edit]) -> None:
        moved = [(subject, text) for subject in OF_VOLUMES if (text := self._view.text(subject, name)) is not None]
        self.put([*((one, name, None) for one, _ in moved), *((one, target, text) for one, text in moved), *more])

    async def _apply_known(self, fields: Fields, sender: NodeId) -> None:
        if messages.integer(fields, "ctime") != self._state.ctime or not self._in_use:
            return
        for key, setting in _settings(fields.get("settings")):
            if self._is_news(key, setting):
                self._take(key, setting)
        if fields.get("last"):
            self._merged.add(sender)
            self._check_complete()
        self._spawn(self._membership.metadata.store)

    def _check_complete(self) -> None:
        members = self._membership.members()
        # Releases up to 1.1.0 do not report the end of their file, and their clusters have no attachments.
        old = not all(Feature.ATTACHMENTS in member.greeting.knows for member in members)
        if self._in_use and (old or all(member.node.id in self._merged for member in members)) and members:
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
        self._view.show(key, setting)

    def _keep(self, key: Key, setting: Setting) -> None:
        self._settings.pop(key, None)  # so that the newest are the last
        self._settings[key] = setting
        self.newest = max(self.newest, setting.version)
        self._changes += 1

    def _restore(self, value: Any) -> None:  # Any: what CBOR carries
        self._settings = {}
        self.newest = self._brought = self._replaceable = 0
        for key, setting in _settings(value or []):
            self._keep(key, setting)
        self._view.replace(self._settings.items())

    def reset(self) -> None:
        """The cluster was formatted."""
        self._restore(None)
        self._restore_merged(True)

    # ---- the file

    def _changed(self) -> None:
        state = self._state
        if self._in_use and state.status is ClusterStatus.OK and not state.joining and self._brought != state.ctime:
            self._brought = state.ctime
            self._spawn(self._bring_in)

    async def _bring_in(self) -> None:
        """Sends the newer settings of this sheep's file to the cluster. The file is not replaced before that."""
        ctime, restarted = self._brought, not self._state.settings_complete
        stored: list[tuple[Key, Setting]] = []
        async with self._saving:
            while self._brought == ctime and self._in_use:
                try:
                    stored = await self.read_file()
                    # During a restart of all sheep, the member that has an unknown setting may just be late.
                    forgotten = _forgotten_up_to(self._settings.items()) if self._state.settings_complete else 0
                    newer = [
                        (key, setting)
                        for key, setting in stored
                        if self._is_news(key, setting) and (key in self._settings or setting.version > forgotten)
                    ]
                    newer.sort(key=lambda one: one[0] == FORGOTTEN)  # it is true only together with all the others
                    for some in _pieces(newer):
                        await self._sequencer.submit(KNOWN, ctime=ctime, settings=some)
                    if not self._state.settings_complete:
                        await self._sequencer.submit(KNOWN, ctime=ctime, settings=[], last=True)
                    self._replaceable = ctime if self._brought == ctime else 0
                    break
                except SheepdogError as error:
                    logger.info("the stored settings have not reached the cluster yet: %s", error)
                    await anyio.sleep(RETRY_S)
        await self._membership.metadata.store()
        if restarted:
            await self._remove_revived(ctime, stored)

    async def _remove_revived(self, ctime: int, stored: Sequence[tuple[Key, Setting]]) -> None:
        """Removes what an older file has brought back, although this sheep's file was written after its removal."""
        forgotten, keys = _forgotten_up_to(stored), {key for key, _ in stored}
        while forgotten and self._brought == ctime and self._in_use:
            try:
                while not self._state.settings_complete:
                    await anyio.sleep(0.05)
                revived = [
                    (key, Setting(setting.version, None))
                    for key, setting in self._settings.items()
                    if setting.text is not None and setting.version <= forgotten and key not in keys
                ]
                for some in _pieces(revived):
                    await self._sequencer.submit(KNOWN, ctime=ctime, settings=some)
                return
            except SheepdogError as error:
                logger.info("outdated settings are not removed yet: %s", error)
                await anyio.sleep(RETRY_S)

    async def read_file(self) -> list[tuple[Key, Setting]]:
        ctime = self._state.ctime
        return _unpack(await self._backend.executor.run(self._backend.storedir.read_settings), ctime)

    async def remove_files(self) -> None:
        """The file ``metadata`` has replaced ``settings``, ``redundancy`` and ``volumes.known``."""
        if self._may_have_file:
            async with self._saving:
                await self._backend.executor.run(self._backend.storedir.remove_settings)
                self._settings, self._may_have_file = {}, False

    async def save(self) -> None:
        """Writes the current settings to the file. Callers that arrive during a write share the next one."""
        async with self._saving:
            state = self._state
            now = (state.ctime, self._changes)
            if self._saved == now or self._replaceable != state.ctime or not self._in_use:
                return
            self._forget_old()
            content = [state.ctime, list(self._settings.items())]  # now: a format can come before the worker runs
            write = self._backend.storedir.write_settings
            await self._backend.executor.run(lambda: write(cbor2.dumps(content)))
            self._saved, self._may_have_file = now, True

    def _forget_old(self) -> None:
        gone = len(self._settings) - len(self._view)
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


def _settings(value: Any) -> list[tuple[Key, Setting]]:
    """:raises ProtocolError: the value is not a list of settings."""
    found = []
    for one in as_list(value):
        match one:
            case [[str(subject), bytes(name)], [int(version), str() | None as text]]:
                found.append(((subject, name), Setting(version, text)))
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid setting")
    return found


def _pieces(settings: Iterable[tuple[Key, Setting]]) -> Iterator[list[tuple[Key, Setting]]]:
    """Each fits into one change."""
    return batches_by(settings, lambda one: len(cbor2.dumps(one)))


def _unpack(data: bytes, ctime: int) -> list[tuple[Key, Setting]]:
    """The file's settings of this cluster. A damaged file counts as empty, because the others have them too."""
    if not data:
        return []
    try:
        cluster, settings = cbor2.loads(data)
        return _settings(settings) if cluster == ctime else []
    except (cbor2.CBORDecodeError, ProtocolError, TypeError, ValueError) as error:
        logger.error("the settings file is damaged, using the settings of the other sheep: %s", error)
        return []
