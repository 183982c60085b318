"""Moves a volume with its snapshots to another redundancy, and flattens clones (docs/move.md).

A command records the intent as a setting of the volume. The oldest member does the work in *rounds*. Each round looks
at the present state, so a rename, a snapshot, a rollback or the death of that member only causes another round.

A flatten copies the objects that the volume shares with other volumes, as a guest's first write does. A move does that
too. It gives the working volume a new vid with the new redundancy, and leaves the older vids to ``SchemeSwitch``.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

import anyio

from sheepdog.daemon.catalog.interface import VolumeContents
from sheepdog.daemon.catalog.vdi import Vdis, expect_vid
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.sections import Section
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.management.scheme_switch import SchemeSwitch
from sheepdog.errors import ConfigError, InvalidParameters, RequestError, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.features import Feature
from sheepdog.model.inode import InodeHeader
from sheepdog.model.plural import plural
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.reshaping import OBJECT_BYTES_MAX, Intent
from sheepdog.model.settings import CACHE, FLATTENING, MOVING, REPLICATED_ONLY, Change
from sheepdog.model.sizes import format_size
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

LOOK_S = 0.25
RETRY_S = 1.0
PATIENCE_S = 5.0  # after which a job says why it waits
AT_ONCE = 4  # jobs; the others wait


@dataclass(slots=True)
class _Progress:
    done: int = 0
    total: int = 1
    obstacle: str = ""
    since: float = 0.0  # of the obstacle

    def report(self, done: int, total: int) -> None:
        self.done, self.total = done, max(total, 1)


class Reshaping:
    """Serves ``recode`` and ``flatten``, and does their work while this sheep leads."""

    def __init__(
        self,
        vdis: Vdis,
        switch: SchemeSwitch,
        bind: Callable[[int], Awaitable[object]],
        contents: Callable[[], VolumeContents],
        dice: random.Random,
        spawn: Spawn,
    ) -> None:
        """:param bind: as for ``Vdis``."""
        self._vdis = vdis
        self._state = vdis.state
        self._settings = vdis.settings
        self._switch = switch
        self._bind = bind
        self._contents = contents
        self._dice = dice
        self._spawn = spawn
        self._working: dict[str, _Progress] = {}  # by token
        self._places = anyio.Semaphore(AT_ONCE)
        self._settings.follow(MOVING, self._moves_changed)

    def _intents(self) -> dict[str, tuple[str, bytes, Intent]]:
        """By token, the subject and name of each setting, and what it says."""
        return {
            intent.token: (subject, name, intent)
            for subject in (MOVING, FLATTENING)
            for name, setting in self._settings.of(subject).items()
            if (intent := Intent.unpack(setting.text))
        }

    def _moves_changed(self, name: bytes | None) -> None:
        self._spawn(self._retain)  # not at once, because a rename removes the setting before it puts it back

    async def _retain(self) -> None:
        self._switch.retain(self._intents().keys())

    def jobs(self) -> list[dict[str, Any]]:  # Any: as ``Jobs.told``
        """Every member lists all jobs, so that none seems to have finished while its leader is down."""
        found = []
        for token, (_, name, intent) in self._intents().items():
            now = self._working.get(token, _Progress(total=0))
            waits = now.obstacle and anyio.current_time() - now.since > PATIENCE_S
            what = intent.job_text(name) + (f", which waits: {now.obstacle}" if waits else "")
            fields = {"who": self._state.me.id.text, "began": 0, "unit": "objects"}
            found.append({"id": intent.job_id, "what": what, "done": now.done, "total": now.total, **fields})
        return found

    # ---- commands

    async def recode(self, fields: Fields) -> Fields:
        """The command ``recode``."""
        try:
            wanted = CopyPolicy.parse(messages.text(fields, "redundancy"))
        except ConfigError as error:
            raise InvalidParameters(str(error)) from None
        return await self._start(fields, MOVING, wanted)

    async def flatten(self, fields: Fields) -> Fields:
        """The command ``flatten``."""
        return await self._start(fields, FLATTENING, None)

    async def _start(self, fields: Fields, subject: str, wanted: CopyPolicy | None) -> Fields:
        name = messages.octets(fields, "name")
        await self._settings.complete()
        async with self._vdis.sections.exclusive() as section:
            found = await self._vdis.lookup(section, name)
            vid, header = found.found()
            expect_vid(messages.integer(fields, "vid"), vid)
            self._vdis.refuse_incomplete(name, b"", 0)
            if wanted is not None:
                self._check_move(header, wanted)
                await self._state.require(Feature.RECODING)
                await self._bind(wanted.policy)
            intent = Intent.unpack(self._settings.text(subject, name))
            if intent is None or intent.redundancy != wanted:
                intent = Intent(f"{self._dice.getrandbits(48):012x}", wanted)
                await self._settings.change_even_if_full([Change(subject, name, intent.pack())])
            await self._renew(section, found, wanted)
        await self._vdis.barrier.wait()
        return {"id": intent.job_id, "what": intent.job_text(name)}

    def _check_move(self, header: InodeHeader, wanted: CopyPolicy) -> None:
        state = self._state
        if not state.thin:
            raise InvalidParameters("a classic cluster cannot move volumes; 'dog cluster thin convert' converts it")
        if state.flags & ClusterFlag.RECYCLE_VID:
            raise InvalidParameters("a cluster that was formatted with --recyclevid cannot move volumes")
        if header.is_hypervolume:
            raise InvalidParameters("a hypervolume cannot be moved; 'dog vdi alter-copy' changes its replica count")
        if wanted.policy and header.name in self._settings.of(CACHE):
            raise InvalidParameters(f"{REPLICATED_ONLY}; make it write-through with 'dog vdi cache' first")
        if (wanted.policy or header.copy_policy) and 1 << header.block_size_shift > OBJECT_BYTES_MAX:
            limit = format_size(OBJECT_BYTES_MAX)
            raise InvalidParameters(f"a move to or from erasure coding needs objects of at most {limit}")
        disk_class = state.class_of(header.vdi_id)
        zones = (state.ring.of_class(disk_class) if disk_class else state.ring).zones
        if zones < wanted.copies:
            whole = f"the disk class {disk_class}" if disk_class else "the cluster"
            raise InvalidParameters(
                f"redundancy {wanted} needs {plural(wanted.copies, 'zone')}, and {whole} has {zones} now; "
                "start or add hosts, or choose less redundancy"
            )

    async def _renew(self, section: Section, found: LookupResult, wanted: CopyPolicy | None) -> InodeHeader:
        """Returns the header of the working volume, which has the wanted redundancy. Open volumes follow it."""
        vid, header = found.found()
        if wanted is None or (header.nr_copies, header.copy_policy) == (wanted.copies, wanted.policy):
            return header
        like = replace(header, nr_copies=wanted.copies, copy_policy=wanted.policy)
        child = await self._vdis.continue_from(section, like, found, vid)
        frozen = await self._vdis.header(vid)
        await self._vdis.deletions.begin(section, replace(found, header=frozen), heir=True)
        return child

    # ---- the work

    async def run(self, leads: Callable[[], bool]) -> None:
        """Starts the work of each intent while this sheep leads. Runs until it is cancelled."""
        while True:
            await anyio.sleep(LOOK_S)
            if (self._settings.of(MOVING) or self._settings.of(FLATTENING)) and self._state.settings_complete:
                for token in self._intents().keys() - self._working.keys() if leads() else ():
                    self._working[token] = _Progress()
                    self._spawn(self._work, token, leads)

    async def _work(self, token: str, leads: Callable[[], bool]) -> None:
        progress = self._working[token]

        def wanted() -> bool:
            return leads() and token in self._intents()

        try:
            while wanted():
                try:
                    async with self._places:
                        await self._round(token, progress, wanted)
                except SheepdogError as error:
                    if str(error) != progress.obstacle:
                        logger.info("job %s waits: %s", token, error)
                    progress.since = progress.since if progress.obstacle else anyio.current_time()
                    progress.obstacle = str(error)
                    await anyio.sleep(RETRY_S)
        finally:
            del self._working[token]

    async def _round(self, token: str, progress: _Progress, wanted: Callable[[], bool]) -> None:
        def report(done: int, total: int) -> None:
            if not wanted():
                raise RequestError("the job has ended", result=Result.AGAIN)
            if done > progress.done:
                progress.obstacle = ""
            progress.report(done, total)

        async with self._vdis.sections.exclusive() as section:
            if not wanted():
                return
            subject, name, intent = self._intents()[token]
            self._vdis.refuse_incomplete(name, b"", 0)
            working = await self._renew(section, await self._vdis.lookup(section, name), intent.redundancy)
            generations = await self._generations(name)
        if await self._contents().unshare(working, generations, report):
            return
        older = generations - {working.vdi_id}
        if intent.redundancy is not None and await self._switch.step(token, older, intent.redundancy, report):
            return
        async with self._vdis.sections.exclusive() as section:
            now = await self._vdis.lookup(section, name)
            not_rolled_back = self._state.vdis.descends(now.vid, working.vdi_id)
            if self._settings.text(subject, name) == intent.pack() and not_rolled_back:
                await self._settings.change_even_if_full([Change(subject, name, None)])
                logger.info("the %s has finished", intent.job_text(name))

    async def _generations(self, name: bytes) -> frozenset[int]:
        """The vids of the volume, of its snapshots, and of their deleted ancestors up to where it was cloned."""
        table, found = self._state.vdis, set[int]()
        for known in [known for known in table.states() if known.name == name and not known.deleted]:
            while known.vid not in found:
                found.add(known.vid)
                parent = table.get(known.parent_vid)
                if parent is None or not parent.deleted:
                    break
                if not known.anchor and (await self._vdis.stored_header(known.vid)).snap_id <= 1:
                    break
                known = parent
        return frozenset(found)
