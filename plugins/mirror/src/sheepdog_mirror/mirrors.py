"""Updates the mirrors (*copies*) of volumes in another cluster by sending what has changed.

Both clusters keep the last complete state as a snapshot with the same tag (``notes``). A run compares the next state
with it in the source cluster, and writes the difference on top of it in the target. The target's working volume is
inconsistent meanwhile, so clients cannot open it, and only its newest snapshot is valid. A run takes those snapshots
for all its volumes in one step, and ``promote`` rolls the volume back to its snapshot.

Every change of a copy is a compare-and-swap (``claims``). So a promotion always wins over a run, and of two runs the
later one takes over. It finds in the copy's block map what has arrived, completes that state, and then sends a new one.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from sheepdog.client import orders, volume
from sheepdog.client.api import CACHE, INCOMPLETE, LABELS, LIMIT, MIRRORED, Change, LastGood, encode_name
from sheepdog.client.claims import Claim
from sheepdog.client.orders import Expected, Superseded
from sheepdog.client.ownership import read_ownership, store_ownership
from sheepdog.client.states import TOGETHER_MAX, Filling, VolumeState, VolumeStates
from sheepdog.errors import ConfigError, RequestError, VdiExists, VdiLocked
from sheepdog_mirror.notes import TAG, Note, new_tag, newest, sequence_of, time_of, unpack_note
from sheepdog_mirror.promotion import Copy, copies, promote, promote_all
from sheepdog_mirror.transfer import Progress, Transfers

__all__ = ["TAG", "Copy", "Mirror", "Progress", "Sent", "copies", "promote", "promote_all", "time_of"]

VOLUMES = 4  # in parallel
ALONG = (LABELS, LIMIT, CACHE)  # settings that are mirrored too


class Sent(NamedTuple):
    """What a run has done."""

    objects: int
    sent_bytes: int


@dataclass
class _Pair:
    """What both clusters have of a volume: the mirror's snapshots by tag, and the working volumes."""

    name: str
    claim: Claim
    volume: VolumeState | None = None
    copy: VolumeState | None = None
    here: dict[str, VolumeState] = field(default_factory=dict)
    there: dict[str, VolumeState] = field(default_factory=dict)
    pending: str = ""  # the tag of a snapshot that an interrupted run has taken, and that can still be sent

    @property
    def note(self) -> Note | None:
        return unpack_note(self.claim.note)

    @property
    def base(self) -> VolumeState | None:
        """The source's snapshot of the last state that both clusters are known to have."""
        return self.here.get(newest(tag for tag in self.here if tag in self.there and sequence_of(tag)))

    @property
    def ground(self) -> VolumeState | None:
        """The target's snapshot on top of which the next state is written."""
        return self.there.get(self.base.tag if self.base else newest(self.there))

    @property
    def arriving(self) -> str:
        """The tag of a state that a run has begun and not ended; empty if there is none."""
        return self.note.arriving if self.note and self.note.arriving not in self.there else ""

    @property
    def current(self) -> VolumeState | None:
        """``base``, if it is the copy's newest state and no other state is being sent."""
        shown = self.base is not None and self.base.tag == newest(self.there)
        return self.base if shown and self.is_clean else None

    @property
    def is_clean(self) -> bool:
        """Whether the copy is as the last run left it. It is not if a deletion has cleared a part of ``ground``."""
        copy, ground = self.copy, self.ground
        if self.note is None or self.arriving or copy is None or ground is None:
            return False
        return (copy.parent, copy.own, copy.objects) == (ground.vid, 0, ground.objects)


class Mirror:
    """Updates the mirrors in one cluster from the volumes of another."""

    def __init__(
        self, source: VolumeStates, target: VolumeStates, *, progress: Progress = lambda done, total: None
    ) -> None:
        """:raises ConfigError: both are the same cluster."""
        self._source = source
        self._target = target
        self._from, self._to = source.identity(), target.identity()
        if self._from == self._to:
            raise ConfigError("both addresses belong to the same cluster")
        self._transfers = Transfers(source, target, progress)
        self._redundancy: str | None = None
        self.failed: dict[str, RequestError] = {}
        """After ``run``: the volumes whose copies are not up to date, and why."""

    def run(self, names: Sequence[str], *, redundancy: str | None = None, replace: bool = False) -> Sent:
        """Updates the copies to the current state of the volumes, all as of one point in time.

        A volume that fails does not stop the others. The first such error is raised at the end, and ``failed`` has all.

        :param redundancy: of copies that are new; ``None``: that of the volume.
        :param replace: overwrite ordinary volumes in the target that share a mirror snapshot with the source's.
        :raises VdiExists: there is another volume of that name.
        :raises SheepdogError: the run has failed, and the next one resumes it.
        """
        self._redundancy = redundancy
        try:
            self._run(list(dict.fromkeys(names)), replace)
        finally:
            self._transfers.close()
        for error in self.failed.values():
            raise error
        return Sent(self._transfers.objects, self._transfers.sent_bytes)

    def _run(self, names: Sequence[str], replace: bool) -> None:
        pairs = self._sendable(names, replace)
        identities = self._source.identities(pair.volume for pair in pairs.values() if pair.volume)
        pairs = self._end_interrupted(pairs)
        now = time.time()
        tags = {name: new_tag(self._to, [*pair.here, *pair.there], now) for name, pair in pairs.items()}
        current = {name: pair.current for name, pair in pairs.items() if pair.current}
        frozen, refused = self._source.freeze(list(pairs), tags, current)
        self.failed.update({name: RequestError(f"{name}: {why}") for name, why in refused.items()})
        self._bring(frozen, pairs)
        self._confirm([pair for name, pair in pairs.items() if name not in self.failed], frozen, now)
        last = LastGood(now, f"to cluster {self._to}")
        self._source.record(MIRRORED, {identities[name]: last for name in identities if name not in self.failed})

    # ---- the state of both clusters

    def _sendable(self, names: Iterable[str], replace: bool) -> dict[str, _Pair]:
        """The volumes that may be sent. The others are in ``failed``."""
        notes = orders.settings(self._target.call, INCOMPLETE)
        pairs = {
            name: _Pair(name, Claim(self._target.call, encoded, 0, notes.get(encoded, (0, ""))[1]))
            for name, encoded in ((name, encode_name(name)) for name in names)
        }
        listed, unread_here = self._source.listed()
        self._source.remove_orphans(listed)
        for state in listed:
            if state.name in pairs and not state.snapshot:
                pairs[state.name].volume = state
            elif state.name in pairs and time_of(state.tag):
                pairs[state.name].here[state.tag] = state
        listed, unread = self._target.listed()
        for state in listed:
            if state.name in pairs and not state.snapshot:
                pairs[state.name].copy, pairs[state.name].claim.vid = state, state.vid
            elif state.name in pairs and time_of(state.tag):
                pairs[state.name].there[state.tag] = state
        for name, pair in pairs.items():
            try:
                if name in unread_here:
                    raise RequestError(f"{name} or one of its snapshots cannot be read at present")
                if name in unread:
                    raise RequestError(f"in the other cluster {name} cannot be read at present")
                self._admit(pair, replace)
            except RequestError as error:
                self.failed[name] = error
        pairs = {name: pair for name, pair in pairs.items() if name not in self.failed}
        begun = {time_of(pair.arriving) for pair in pairs.values()}
        for pair in pairs.values():
            # An interrupted run is completed for all its volumes, even those that it had not reached, because they
            # share one point in time.
            unsent = self._ours(pair) - pair.there.keys()
            last = sequence_of(newest(pair.there))
            if pair.note is not None or pair.copy is None:
                pair.pending = newest(tag for tag in unsent if time_of(tag) in begun and sequence_of(tag) > last)
            self._remove(self._source, pair, unsent - {pair.pending})
        return pairs

    def _admit(self, pair: _Pair, replace: bool) -> None:
        """Checks that the volume of that name in the target is a copy of this one, may be replaced, or is absent.

        :raises VdiExists: it is another volume.
        :raises VdiLocked: it is to be replaced, and in use.
        """
        name, note, related = pair.name, pair.note, pair.here.keys() & pair.there.keys()
        if note is not None:
            if note.promoting:
                raise VdiExists(
                    f"in the other cluster {name} is being promoted; run 'dog vdi mirror promote' to finish that"
                )
            if note.source not in (self._from, ""):
                raise VdiExists(f"in the other cluster {name} is a mirror of a volume in a third cluster")
        elif pair.claim.note:
            raise VdiExists(f"in the other cluster {name} {pair.claim.why}")
        elif pair.copy is not None:
            if not replace:
                hint = "; use --replace to make it a mirror again" if related else ""
                raise VdiExists(f"in the other cluster {name} is an ordinary volume, and was not replaced{hint}")
            if not related:
                raise VdiExists(f"in the other cluster {name} is an unrelated volume, and was not replaced")
            users = orders.users(self._target.call, pair.claim.name)
            if users:
                raise VdiLocked(f"in the other cluster {name} is in use by {', '.join(users)}")
        like = pair.ground or pair.copy
        if like and pair.volume and like.object_bytes != pair.volume.object_bytes:
            raise VdiExists(f"{name} was recreated with another object size: delete its mirror in the other cluster")

    def _ours(self, pair: _Pair) -> set[str]:
        """The source's snapshots for these two clusters, in either direction."""
        return {tag for tag in pair.here if tag.startswith((f"{TAG}.{self._to}.", f"{TAG}.{self._from}."))}

    def _remove(self, cluster: VolumeStates, pair: _Pair, tags: Iterable[str]) -> None:
        for tag in sorted(tags):
            with suppress(RequestError):  # a client reads it; the next run removes it
                cluster.remove(pair.name, tag)

    def _end_interrupted(self, pairs: dict[str, _Pair]) -> dict[str, _Pair]:
        """Completes the states of interrupted runs. Returns the volumes that can get a new state."""
        runs: dict[float, list[VolumeState]] = {}
        for pair in pairs.values():
            if pair.pending:
                runs.setdefault(time_of(pair.pending), []).append(pair.here[pair.pending])
        if not runs:
            return pairs
        for states in runs.values():
            self._bring(states, pairs)
        names = [state.name for states in runs.values() for state in states]
        for name in names:
            self.failed.pop(name, None)  # a state that cannot be completed must not block new ones
        return {name: pair for name, pair in pairs.items() if name not in names} | self._sendable(names, replace=False)

    # ---- one state

    def _bring(self, states: Sequence[VolumeState], pairs: Mapping[str, _Pair]) -> None:
        """Sends and commits these states, and removes the older snapshots. Errors go into ``failed``."""
        with ThreadPoolExecutor(VOLUMES, "volume") as volumes:
            try:
                list(volumes.map(lambda state: self._fill(state, pairs[state.name]), states))
            except BaseException:
                self._transfers.stop()
                raise
        filled = [state for state in states if state.name not in self.failed]
        for start in range(0, len(filled), TOGETHER_MAX):
            self._commit(filled[start : start + TOGETHER_MAX], pairs)
        for state in states:
            if state.name not in self.failed:
                pair = pairs[state.name]
                self._remove(self._source, pair, self._ours(pair) - {state.tag})
                self._remove(self._target, pair, pair.there)

    def _fill(self, state: VolumeState, pair: _Pair) -> None:
        """Writes the content of ``state`` to the working volume of the copy. An error goes into ``failed``."""
        try:
            clean = pair.is_clean
            copy = self._claim(state, pair)
            self._transfers.send(state, pair.base, copy, pair.ground, trust_holes=clean)
            if copy.size_bytes != state.size_bytes:
                pair.claim.step(pair.claim.note, then="size", size=state.size_bytes)
        except RequestError as error:
            # If the claim was lost, report that instead of the write error that the copy's new vid has caused.
            lost = pair.note is not None and Claim.read(self._target.call, pair.claim.name).note != pair.claim.note
            self._fail(pair.name, Superseded([pair.claim.name]) if lost else error)

    def _fail(self, name: str, error: RequestError) -> None:
        self.failed[name] = RequestError(f"{name} was not mirrored: {error}", result=error.result)

    def _claim(self, state: VolumeState, pair: _Pair) -> VolumeState:
        """Claims the copy, so that no other run can write to it, and returns it.

        It has the content of ``pair.ground``, with what an earlier run has sent of this state.
        """
        claim, copy, ground = pair.claim, pair.copy, pair.ground
        before = pair.note or Note(self._from)
        until = before.until if before.arriving not in pair.there else 0.0
        note = Note(self._from, until, state.tag, ground.tag if ground else "")
        if copy is not None and (before.arriving, before.ground, before.vid) == (note.arriving, note.ground, copy.vid):
            claim.step(note.pack(), then="renew")
        elif ground is None and copy is None:
            claim.create(note.pack(), state.size_bytes, state.object_bytes, self._redundancy or state.redundancy)
        elif ground is None:
            claim.step(note.pack(), then="renew")
            Filling(self._target, self._target.state(claim.vid)).clear_from(0)  # remains of an abandoned state
        elif not pair.is_clean:
            claim.step(note.pack(), then="rollback", tag=encode_name(ground.tag), unused=pair.note is None)
        copy = self._target.state(claim.vid)
        if copy.object_bytes != state.object_bytes:
            raise Superseded([claim.name])
        grow = {"then": "size", "size": state.size_bytes} if copy.size_bytes < state.size_bytes else {}
        claim.step(note._replace(vid=claim.vid).pack(), **grow)
        return copy._replace(size_bytes=max(copy.size_bytes, state.size_bytes))

    def _commit(self, states: Sequence[VolumeState], pairs: Mapping[str, _Pair]) -> None:
        """Takes the new snapshots, at one point in time, of the copies whose claim this run still has."""
        while states:
            expected = [pairs[state.name].claim.expected for state in states]
            try:
                orders.conditional(
                    self._target.call, expected, then="snapshot", tags=[encode_name(state.tag) for state in states]
                )
                return
            except Superseded as error:
                for state in states:
                    if encode_name(state.name) in error.names and not self._has_arrived(state):
                        self._fail(state.name, Superseded([encode_name(state.name)]))
                states = [state for state in states if encode_name(state.name) not in error.names]

    def _has_arrived(self, state: VolumeState) -> bool:
        """Whether the snapshot exists: the command was repeated after a lost answer, or another run has taken it."""
        try:
            volume.find_vdi(self._target.call, encode_name(state.name), tag=encode_name(state.tag))
        except RequestError:
            return False
        return True

    def _confirm(self, pairs: Sequence[_Pair], frozen: Sequence[VolumeState], now: float) -> None:
        """Copies the settings of the volumes to their mirrors, and records in the target how old the mirrors are."""
        settings, sent = self._source.settings(), {state.name for state in frozen}
        owned, wanted = read_ownership(self._source.call), {}
        for pair in pairs:
            name = pair.claim.name
            if pair.name in owned:
                with suppress(Superseded):  # the change below reports it
                    store_ownership(self._target.call, name, pair.claim.note, owned[pair.name])
            changes = [Change(subject, name, settings.get(pair.name, {}).get(subject)) for subject in ALONG]
            changes.append(Change(MIRRORED, name, LastGood(now, f"from cluster {self._from}").pack()))
            if pair.name not in sent:
                changes.append(Change(INCOMPLETE, name, Note(self._from, now).pack()))
            wanted[Expected(name, note=pair.claim.note)] = changes
        differ = orders.change_each(self._target.call, wanted)
        for pair in pairs:
            if pair.claim.name in differ:
                self._fail(pair.name, Superseded([pair.claim.name]))
