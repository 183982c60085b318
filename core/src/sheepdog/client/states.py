"""Reads snapshots object by object, and fills new volumes with such objects. A *state* is a volume or snapshot.

Backups and mirrors are built on this. It does not interpret the content of objects, so encrypted volumes stay
encrypted. Every operation fails over to another sheep (``gateways``).
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from shlex import quote

from sheepdog.client import admin, orders, volume
from sheepdog.client.absence import absent_vdis
from sheepdog.client.attributes import attribute_objects, read_attributes
from sheepdog.client.changed_ranges import changed_ranges
from sheepdog.client.claims import Claim, new_note
from sheepdog.client.connection import open_socket
from sheepdog.client.encryption_record import read_record
from sheepdog.client.filling import BY_OPERATORS, Filling, NewVolume
from sheepdog.client.gateways import Gateways
from sheepdog.client.headers import VolumeHeader, volume_headers
from sheepdog.client.jobs import JobReporter
from sheepdog.client.orders import OLDER, Expected, Superseded
from sheepdog.client.volume_state import VolumeState, is_temporary, state_of
from sheepdog.errors import RequestError, VdiExists
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid, vid_of
from sheepdog.model.inode import MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET
from sheepdog.model.overlays import count_objects
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.protection import LastGood
from sheepdog.model.settings import ANY_VOLUME, DETAILS, IDENTITY, INCOMPLETE, Change
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands
from sheepdog.wire.results import Result

__all__ = ["BY_OPERATORS", "OLDER", "Filling", "VolumeState", "VolumeStates"]

TOGETHER_MAX = 256  # the most volumes in one crash-consistent group snapshot
HEADERS_AT_ONCE = 4096
CALLS = 32  # threads that send requests at once
NOT_THERE = (Result.NO_VDI, Result.NO_TAG)


class VolumeStates:
    """The volumes and snapshots of one cluster. Thread-safe."""

    def __init__(self, address: str, *, connect: Callable[[str], socket.socket] = open_socket) -> None:
        """:param address: the sheep that is asked first, ``host:port``."""
        self._gateways = Gateways(address, connect=connect, calls=CALLS)
        self.call = self._gateways.call

    def reach(self) -> None:
        """Checks that the named sheep answers. Later requests also try other sheep, and wait for them.

        :raises TransportError: it does not.
        """
        self._gateways.connect()[1].close()

    @property
    def patience_s(self) -> float:
        """How long a request waits for any sheep to answer."""
        return self._gateways.patience_s

    @patience_s.setter
    def patience_s(self, seconds: float) -> None:
        self._gateways.patience_s = seconds

    def close(self) -> None:
        """Closes the idle connections."""
        self._gateways.close()

    def job(
        self, what: str, *, unit: str = "bytes", total: int = 0, volumes: Sequence[str] | None = None
    ) -> JobReporter:
        """Returns a ``JobReporter``, which shows long work to operators."""
        return JobReporter(self.call, what, unit=unit, total=total, volumes=volumes)

    def identity(self) -> str:
        """The identity of the cluster, which changes only when it is formatted."""
        return f"{admin.cluster_info(self.call).ctime:016x}"

    # ---- listing

    def listed(self) -> tuple[list[VolumeState], list[str]]:
        """All volumes and snapshots, and the names of those that cannot be read at present.

        :raises ConfigError: the sheep is older than this program.
        """
        found: list[VolumeState] = []
        unread: list[int] = []
        vids = admin.used_vids(self.call)
        for start in range(0, len(vids), HEADERS_AT_ONCE):
            some = vids[start : start + HEADERS_AT_ONCE]
            told = self._headers(some[0], some[-1], len(some) + HEADERS_AT_ONCE)
            for vid in some:
                try:
                    state = state_of(told.get(vid) or self._read(vid))
                except volume.ObjectReadError:
                    unread.append(vid)
                else:
                    if state.name:  # it was not deleted meanwhile
                        found.append(state)
        absent = {decode_name(vdi.name) for vdi in absent_vdis(self.call, unread).values() if vdi.name}
        if unread or admin.used_vids(self.call) != vids:
            # A snapshot that was made meanwhile has turned a listed volume into a snapshot, without its successor.
            for name in sorted(_without_volume(found)):
                with suppress(RequestError):
                    found.append(self.state(self.vid_of(name))._replace(name=name, tag="", snapshot=False))
        return found, sorted(absent)

    def _headers(self, first: int, last: int, room: int) -> dict[int, VolumeHeader]:
        told = volume_headers(self.call, first, last, room=room)
        if told is None:
            raise orders.SheepTooOld
        return told

    def _read(self, vid: int) -> VolumeHeader:
        """Reads from the inode itself what the sheep could not supply.

        :raises ObjectReadError: the inode cannot be read.
        """
        header = volume.Inode.read(self.call, vid, header_only=True).header
        if header.is_hypervolume or not header.name:
            return VolumeHeader(header, None)
        owners = memoryview(self.owners(vid, header.objects)).cast("I")
        return VolumeHeader(header, count_objects(vid, owners))

    def state(self, vid: int) -> VolumeState:
        """The volume or snapshot with that vid.

        :raises ObjectReadError: it cannot be read.
        """
        return state_of(self._headers(vid, vid, 1).get(vid) or self._read(vid))

    def exists(self, state: VolumeState) -> bool:
        """Whether the state has not been deleted. A deletion clears the map, so a reader asks this after its reads.

        :raises ObjectReadError: its inode cannot be read at present.
        """
        if state.vid not in self._headers(state.vid, state.vid, 1) and state.vid not in admin.used_vids(self.call):
            return False
        header = volume.Inode.read(self.call, state.vid, header_only=True).header
        return bool(header.name) and header.create_time == state.created

    def identities(self, volumes: Iterable[VolumeState]) -> dict[str, str]:
        """The id of each of these working volumes, by name; one that has just been deleted is left out.

        A volume keeps its id through snapshots, rollbacks and renames, and no other volume ever gets it.
        """
        working = {encode_name(state.name): state for state in volumes}
        known = orders.settings(self.call, IDENTITY)
        # Two programs that do this at once see the same working volume, and so choose the same id.
        while missing := [name for name in working if name not in known]:
            wanted = {
                Expected(name, working[name].vid): [Change(IDENTITY, name, working[name].identity)] for name in missing
            }
            for name in orders.change_each(self.call, wanted):
                try:
                    working[name] = self.state(self.vid_of(decode_name(name)))
                except RequestError:
                    del working[name]
            known = orders.settings(self.call, IDENTITY)
        return {decode_name(name): known[name][1] for name in working}

    def record(self, subject: str, last: Mapping[str, LastGood]) -> None:
        """Records the last good backup or mirror state of the volumes with these ids in the cluster."""
        wanted = {
            Expected(name, ANY_VOLUME): [Change(subject, name, last[identity].pack())]
            for name, (_, identity) in orders.settings(self.call, IDENTITY).items()
            if identity in last
        }
        orders.change_each(self.call, wanted)

    def attributes(self, names: Sequence[str]) -> tuple[dict[str, dict[bytes, bytes]], dict[str, str]]:
        """The attributes of each volume. The second part has the volumes where that fails, with the reason."""
        oids: dict[int, list[int]] = {}
        away: dict[int, str] = {}
        for oid in attribute_objects(self.call, map(encode_name, names), away):
            oids.setdefault(vid_of(oid), []).append(oid)
        found, failed = {}, {}
        for name in names:
            encoded = encode_name(name)
            if why := away.get(vdi_hash(encoded)):
                failed[name] = f"its attributes cannot be listed; {why}"
                continue
            try:
                found[name] = read_attributes(self.call, encoded, oids.get(vdi_hash(encoded), ()))
            except RequestError as error:
                failed[name] = f"one of its attributes cannot be read: {error}"
        return found, failed

    def settings(self) -> dict[str, dict[str, str]]:
        """What operators have set for each volume, by subject."""
        found: dict[str, dict[str, str]] = {}
        for subject in BY_OPERATORS:
            for name, (_, text) in orders.settings(self.call, subject).items():
                found.setdefault(decode_name(name), {})[subject] = text
        return found

    def incomplete(self) -> dict[str, str]:
        """The volumes that are being filled, each with its note, such as ``is being restored ...``."""
        return {
            decode_name(name): text.partition(DETAILS)[0]
            for name, (_, text) in orders.settings(self.call, INCOMPLETE).items()
        }

    # ---- snapshots

    def freeze(
        self, names: Sequence[str], tag: str | Mapping[str, str], unless: Mapping[str, VolumeState] | None = None
    ) -> tuple[list[VolumeState], dict[str, str]]:
        """Takes a snapshot of each volume. Groups of up to ``TOGETHER_MAX`` are crash-consistent with each other.

        Returns the snapshots, and the reason for each volume that cannot have one.

        :param tag: one for all, or one for each name.
        :param unless: earlier snapshots. A volume that is unchanged since its own gets no new one, because each
            snapshot permanently uses up a vid. Such volumes are in neither result.
        :raises RequestError: the cluster cannot take snapshots.
        """
        idle = self._idle(unless or {})
        while True:
            frozen, refused = self.freeze_all([name for name in names if name not in idle], tag)
            woken = idle.keys() - self._idle(idle).keys()
            if not woken:
                return frozen, refused
            # Their new writes may belong with data in the others' snapshots, so take all snapshots again.
            for state in frozen:
                self.remove(state.name, state.tag)
            idle = {name: state for name, state in idle.items() if name not in woken}

    def _idle(self, states: Mapping[str, VolumeState]) -> dict[str, VolumeState]:
        """The snapshots since which their volume has had no write and no discard."""
        if not states:
            return {}
        return {
            now.name: states[now.name]
            for now in self.listed()[0]
            if not now.snapshot and now.name in states and _is_same(now, states[now.name])
        }

    def freeze_all(
        self, names: Sequence[str], tag: str | Mapping[str, str], *, incomplete: bool = False
    ) -> tuple[list[VolumeState], dict[str, str]]:
        """As ``freeze``, but also for unchanged volumes.

        :param incomplete: the volumes are being filled, but their content is complete at this moment.
        """
        frozen: list[VolumeState] = []
        refused: dict[str, str] = {}
        for start in range(0, len(names), TOGETHER_MAX):
            some = list(names[start : start + TOGETHER_MAX])
            while some:
                try:
                    vids = self._freeze(some, tag, incomplete)
                except RequestError:
                    bad = self._without_state(some, incomplete)
                    if not bad:
                        raise
                    refused.update(bad)
                    some = [name for name in some if name not in bad]
                else:
                    # Under the names that were asked for, even if an operator has renamed a volume just now.
                    frozen += [self.state(vid)._replace(name=name) for name, vid in zip(some, vids, strict=True)]
                    break
        return frozen, refused

    def _freeze(self, names: Sequence[str], tag: str | Mapping[str, str], incomplete: bool) -> list[int]:
        encoded = [encode_name(name) for name in names]
        tags = [encode_name(tag if isinstance(tag, str) else tag[name]) for name in names]
        turn = self._gateways.turn
        try:
            if isinstance(tag, str):
                answer = orders.demand(self.call, commands.Snapshot(names=encoded, tag=tags[0], incomplete=incomplete))
            else:
                expected = [Expected(name, note=None if incomplete else "") for name in encoded]
                answer = orders.conditional(self.call, expected, then="snapshot", tags=tags)
        except RequestError as error:
            if error.result != Result.VDI_EXIST or turn == self._gateways.turn:
                raise
            # The command was resent after its answer was lost, so the first attempt has taken these snapshots.
            return [volume.find_vdi(self.call, name, tag=its).vid for name, its in zip(encoded, tags, strict=True)]
        return [int(frozen) for _, frozen in answer["vids"]]

    def _without_state(self, names: Iterable[str], incomplete: bool) -> dict[str, str]:
        """Those of the volumes that cannot have a snapshot now, and why."""
        filling = {} if incomplete else self.incomplete()
        found = {}
        for name in names:
            try:
                if name in filling:
                    found[name] = f"it {filling[name]}"
                elif volume.Inode.read(self.call, self.vid_of(name), header_only=True).header.is_hypervolume:
                    found[name] = "it is a hyper volume, which cannot have snapshots"
            except RequestError as error:
                found[name] = str(error)
        return found

    def vid_of(self, name: str) -> int:
        """The vid of the working volume, also while it is being filled.

        :raises RequestError: NO_VDI if there is none.
        """
        return int(orders.demand(self.call, commands.Users(name=encode_name(name), id=0, tag=b""))["vid"])

    def owners(self, vid: int, objects: int) -> bytes:
        """The first ``objects`` entries of the block map. Each has four bytes with the object's owner, or 0.

        Objects of snapshots never change, so where two maps name the same owner, the content is the same.
        """
        length = min(objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
        return bytes(volume.read_object(self.call, inode_oid(vid), length, offset=MAP_OFFSET)) if length else b""

    def encryption(self, state: VolumeState) -> str:
        """What its inode records about encryption, as text; empty for nothing.

        :raises ObjectReadError: the inode cannot be read.
        """
        return read_record(self.call, state.vid).rstrip(b"\0").decode()

    def read(self, owner: int, index: int, offset: int, length: int) -> bytearray:
        """Reads bytes of the object with that owner and index.

        :raises ObjectReadError: it cannot be read.
        """
        return volume.read_object(self.call, data_oid(owner, index), length, offset=offset)

    def changes(self, owner: int, before: int, index: int, object_bytes: int) -> Sequence[tuple[int, int]]:
        """The (offset, length) of the ranges outside which two objects of snapshots are equal, in ascending order.

        Only a thin cluster knows them. For any other, this is the whole object.

        :param before: the owner of the object to compare with, or 0 for zeros.
        """
        if not self._thin:
            return [(0, object_bytes)]
        return changed_ranges(self.call, data_oid(owner, index), data_oid(before, index) if before else 0, object_bytes)

    @cached_property
    def _thin(self) -> bool:
        return bool(admin.cluster_info(self.call).flags & admin.FLAG_THIN)

    def roll_back(self, name: str, tag: str) -> int:
        """Rolls the volume back to that snapshot, even if a client has it open. Returns its new vid.

        :raises OrderRefused: there is no such snapshot.
        """
        command = commands.Rollback(name=encode_name(name), tag=encode_name(tag), id=0, force=True)
        return int(orders.demand(self.call, command)["vid"])

    def remove(self, name: str, tag: str) -> None:
        """Deletes the snapshot if it exists. Its space is freed in the background.

        :raises OrderRefused: a client has it open.
        """
        try:
            orders.delete(self.call, encode_name(name), tag=encode_name(tag))
        except RequestError as error:
            if error.result not in NOT_THERE:
                raise

    def remove_orphans(self, listed: Sequence[VolumeState]) -> None:
        """Deletes the snapshots that backups, mirrors and exports have left behind of deleted volumes.

        :param listed: all volumes and snapshots.
        """
        gone = _without_volume(listed)
        for state in listed:
            if state.name in gone and is_temporary(state.tag):
                with suppress(RequestError):  # a client reads it; the next run tries again
                    if Claim.read(self.call, encode_name(state.name)).expected[1:] == (0, ""):
                        self.remove(state.name, state.tag)

    # ---- new volumes

    def make(
        self,
        name: str,
        size_bytes: int,
        object_bytes: int,
        redundancy: str,
        settings: Mapping[str, str],
        origin: str,
        snapshots: Sequence[str] = (),
    ) -> NewVolume:
        """Creates a volume that clients cannot open until it is complete, or resumes the one begun from ``origin``.

        A program that still fills that one fails from now on.

        :param settings: of the volume once it is complete, by subject.
        :param origin: describes the source to operators.
        :param snapshots: tags of the snapshots that the volume is going to get, in order.
        :raises VdiExists: another volume has the name, or snapshots of one do and ``snapshots`` are wanted.
        :raises InvalidParameters: no volume can be so large.
        """
        note = new_note(f"is being restored from {origin}; until that has ended nobody can open it")
        claim = Claim.read(self.call, encode_name(name))
        if claim.note and claim.why != note.partition(DETAILS)[0]:
            raise VdiExists(
                f"{name} {claim.why}. Resume that operation, or delete the incomplete volume: dog vdi delete "
                f"{quote(name)}"
            )
        if claim.vid and not claim.note:
            raise VdiExists(f"{name} exists, and was not replaced")
        try:
            if claim.vid:
                claim.step(note, then="renew")
            done = self._snapshots_of(name) if snapshots else []
            if [state.tag for state in done] != list(snapshots[: len(done) if claim.vid else 0]):
                raise VdiExists(f"there are other snapshots with the name {name}: delete them, or choose another name")
            if not claim.vid:
                claim.create(note, size_bytes, object_bytes, redundancy)
        except Superseded as error:
            raise VdiExists(str(error)) from None
        return NewVolume(self, claim, settings, done)

    def _snapshots_of(self, name: str) -> list[VolumeState]:
        found = (state for state in self.listed()[0] if state.name == name and state.snapshot)
        return sorted((state for state in found if not is_temporary(state.tag)), key=lambda state: state.snap_id)

    def create(self, name: str, size_bytes: int, object_bytes: int, redundancy: str) -> VolumeState:
        """Creates a volume for a name that already has a note in ``INCOMPLETE``.

        :raises RequestError: the cluster cannot create it. The note is then removed.
        """
        policy = CopyPolicy.parse(redundancy)
        try:
            made = volume.create_vdi(
                self.call,
                encode_name(name),
                size=size_bytes,
                copies=policy.copies,
                policy=policy.policy,
                shift=object_bytes.bit_length() - 1,
            ).vid
        except RequestError as error:
            if error.result != Result.VDI_EXIST:
                orders.change_settings(self.call, [Change(INCOMPLETE, encode_name(name), None)])
                raise
            made = self.vid_of(name)  # the request was resent after its answer was lost
        return self.state(made)

    def grow(self, state: VolumeState, size_bytes: int) -> VolumeState:
        """Grows the working volume to at least that size.

        :raises ObjectWriteError: refused.
        """
        if state.size_bytes >= size_bytes:
            return state
        inode = volume.Inode.read(self.call, state.vid, header_only=True)
        inode.write_header(replace(inode.header, vdi_size=size_bytes))
        return self.state(state.vid)


def _without_volume(states: Sequence[VolumeState]) -> set[str]:
    """The names that have snapshots only."""
    return {state.name for state in states} - {state.name for state in states if not state.snapshot}


def _is_same(state: VolumeState, before: VolumeState) -> bool:
    """Whether nothing was written or freed between the two."""
    return (
        state.parent == before.vid
        and not state.own
        and state.objects == before.objects
        and state.size_bytes == before.size_bytes
    )
