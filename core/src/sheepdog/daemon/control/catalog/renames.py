"""``dog vdi rename``: gives a volume and all its snapshots a new name. Vids and data stay.

A name is looked up at the vid that its hash gives, which no longer fits after a rename, so ``strays`` records the real
vids as a cluster setting. Sheep of the original list such a volume but cannot find it by name.

The intent is recorded first, so that the next operation under the cluster-wide lock finishes an interrupted rename.
Clients keep the volume open, and can open it by its former name until another volume takes that name.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from sheepdog.daemon.control.catalog.object_search import ObjectSearch
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import InvalidParameters, ObjectAbsent, ObjectNotFound, SheepdogError, VdiExists
from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import INDEX_MASK, inode_oid
from sheepdog.model.inode import NAME_BYTES, name_field
from sheepdog.model.node import NodeId
from sheepdog.model.settings import CACHE, IDENTITY, INCOMPLETE, LABELS, LIMIT, RENAMED, RENAMING, Change
from sheepdog.model.vid_lists import pack_numbers, unpack_numbers
from sheepdog.toolkit.refusals import expect_vid
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands

logger = logging.getLogger(__name__)

RENAME = "vdi.renamed"
_OF_CREATIONS = (IDENTITY, LABELS, LIMIT, CACHE, INCOMPLETE)


class Renames:
    """Renames volumes, and applies renames on every member."""

    def __init__(self, vdis: Vdis, attributes: ObjectSearch, spawn: Spawn) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self.attributes = attributes
        self._spawn = spawn
        self._unchecked: set[bytes] = set()  # names whose vids may have a former name in the table
        vdis.state.observe(self._check_names)
        vdis.sequencer.register(RENAME, self._apply)
        vdis.settings.record_after(RENAME)
        vdis.settings.follow(RENAMED, self._strayed)
        vdis.finishers[RENAMING] = self._finish_interrupted

    async def rename(self, name: bytes, target: bytes, vid: int = 0) -> None:
        """Renames the volume and its snapshots to ``target``.

        :param vid: the vid that the volume must have; 0 for any.
        :raises VdiExists: another volume or snapshot has that name.
        :raises SheepdogError: nothing has changed, or the next operation under the lock completes the rename.
        """
        vdis = self._vdis
        if not target or len(target) >= NAME_BYTES or b"\0" in target:
            raise InvalidParameters(f"not a valid volume name: {target[:40]!r}")
        async with vdis.sequencer.exclusive() as lock:
            found = await vdis.lookup(lock, name)
            if not found.vid:
                found.found()
            expect_vid(vid, found.vid)
            if target == name:
                return
            if (await vdis.lookup(lock, target)).vid or self._called(target):
                raise VdiExists("a volume or a snapshot of one has that name")
            vdis.refuse_renaming(target)
            for known_vid in self._called(name):
                await vdis.header(known_vid)  # an inode that cannot be read cannot be written either
            await self._all_attributes(name)
            # An interrupted creation leaves settings without a volume. With its note, a repetition would replace ours.
            left = [Change(one, target, None) for one in _OF_CREATIONS if vdis.settings.text(one, target) is not None]
            await vdis.settings.change([*left, Change(RENAMING, name, decode_name(target))])
            await self._carry_out(lock, name, target)
        await vdis.barrier.wait()

    async def locate(self, command: commands.Locate) -> Fields:
        """The command ``locate``: a client has loaded these vids under a name whose hash does not lead to them."""
        name, vids = command.name, unpack_numbers(command.vids)
        async with self._vdis.sequencer.exclusive():
            for vid in vids:
                if not name or vid not in self._state.vdis.in_use or (await self._vdis.header(vid)).name != name:
                    raise InvalidParameters(f"vid={vid:x} does not have the name {decode_name(name)}")
            known = sorted({*vids, *self._state.vdis.strays.get(name, ())})
            await self._vdis.settings.change([Change(RENAMED, name, pack_numbers(known))])
        await self._vdis.barrier.wait()
        return {}

    def _called(self, name: bytes) -> list[int]:
        return [known.vid for known in self._state.vdis.named(name)]

    async def _finish_interrupted(self, lock: ClusterLock) -> None:
        """Finishes the renames of sheep that died."""
        for name, setting in list(self._vdis.settings.of(RENAMING).items()):
            try:
                logger.warning("completing the interrupted rename of %s", decode_name(name))
                await self._carry_out(lock, name, encode_name(setting.text or ""))
            except SheepdogError as error:  # other operations must not wait for that
                logger.warning("the rename of %s cannot be completed yet: %s", decode_name(name), error)

    async def _carry_out(self, lock: ClusterLock, name: bytes, target: bytes) -> None:
        vids = sorted({*self._called(name), *self._called(target)})
        for vid in vids:
            await self._vdis.objects.write(inode_oid(vid), 0, name_field(target))
        await self._move_attributes(name, target)
        await lock.change(RENAME, old=name, new=target, vids=vids)

    # ---- attributes, which are stored under the hash of the volume's name

    async def _all_attributes(self, name: bytes) -> list[int]:
        """:raises ObjectAbsent: absent hosts may have some, which would stay behind under the former name."""
        oids, away = await self.attributes.find_attributes([vdi_hash(name)])
        for text in away.values():
            error = ObjectAbsent(f"the attributes of {decode_name(name)} cannot be listed; {text}")
            error.absent = text
            raise error
        return oids

    async def _move_attributes(self, name: bytes, target: bytes) -> None:
        objects = self._vdis.objects
        for oid in await self._all_attributes(name):
            attribute = Attribute.unpack(bytes(await objects.read(oid, 0, ATTRIBUTE_BYTES)))
            if attribute.name != name:
                continue
            moved = replace(attribute, name=target)
            place = moved.first_id
            while not await self._free(moved, place):
                place = place + 1 & INDEX_MASK
            await objects.create(moved.oid_at(place), 0, moved.pack_header() + moved.value)
            await objects.write(oid, 0, b"\0")

    async def _free(self, wanted: Attribute, place: int) -> bool:
        """Whether the slot is empty, or has this attribute from an earlier attempt."""
        try:
            data = await self._vdis.objects.read(wanted.oid_at(place), 0, ATTRIBUTE_BYTES)
        except ObjectNotFound:
            return True
        there = Attribute.unpack(bytes(data))
        return there.is_tombstone or there.same_slot(wanted)

    # ---- on every member

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        name, target = messages.octets(fields, "old"), messages.octets(fields, "new")
        vids = [vid for vid in fields.get("vids", []) if isinstance(vid, int)]
        table = self._state.vdis
        for vid in vids:
            known = table.get(vid)
            if known is not None and not known.deleted:
                table.put(replace(known, name=target))
            self._vdis.snapshot_names.forget(vid)
        self._vdis.settings.volume_renamed(name, target, pack_numbers(vids))
        self._vdis.steps.opened.renamed(name, target)

    def _strayed(self, name: bytes | None) -> None:
        strays = self._state.vdis.strays
        known = self._vdis.settings.of(RENAMED)
        for one in [name] if name is not None else {*strays, *known}:
            text = self._vdis.settings.text(RENAMED, one)
            if text:
                strays[one] = unpack_numbers(text)
                self._unchecked.add(one)
            else:
                strays.pop(one, None)
        self._check_names()

    def _check_names(self) -> None:
        """After a total outage, the table can come from a node that has missed a rename, or had not saved it yet."""
        table = self._state.vdis
        while self._unchecked and self._state.serving:
            name = self._unchecked.pop()
            for known in map(table.get, table.strays.get(name, ())):
                if known is not None and known.name not in (name, b""):
                    self._spawn(self._correct_name, known.vid, name)

    async def _correct_name(self, vid: int, name: bytes) -> None:
        """The table takes the name if both the setting and the inode have it."""
        try:
            header = await self._vdis.header(vid)
        except SheepdogError as error:
            logger.info("the name of vid=%x cannot be checked yet: %s", vid, error)
            self._unchecked.add(name)  # for the next change of state
            return
        table = self._state.vdis
        if header.name == name and vid in table.strays.get(name, ()) and (known := table.get(vid)) and known.name:
            table.put(replace(known, name=name))
            self._vdis.snapshot_names.forget(vid)
