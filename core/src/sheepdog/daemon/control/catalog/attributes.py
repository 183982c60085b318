"""GET_VDI_ATTR: finds, creates, overwrites or deletes one attribute.

Each attribute is an object, found by hash and linear probing. Deleting one leaves a tombstone, which searches skip and
the next creation may reuse. Changes run under the cluster-wide lock, so exactly one exclusive creation of a key wins.
"""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.errors import InvalidParameters, ObjectNotFound, RequestError
from sheepdog.model.attribute import ATTRIBUTE_BYTES, ATTRIBUTE_HEADER_BYTES, VALUE_OFFSET, Attribute
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import INDEX_MASK
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.payloads import VdiRequest, VdiResponse
from sheepdog.wire.results import Result

PROBES_MAX = 1 << 16


class Slot(NamedTuple):
    """Where a search ended: at the attribute if it was ``found``, and else where it would be made."""

    place: int
    found: bool


class Attributes:
    """The attribute operation."""

    def __init__(self, vdis: Vdis) -> None:
        self._vdis = vdis
        self._objects = vdis.objects
        self._sequencer = vdis.sequencer

    async def get_vdi_attr(self, request: Request) -> Response:
        """GET_VDI_ATTR. Without flags only the ids of the attribute are answered; the client reads the object."""
        if len(request.body) != ATTRIBUTE_BYTES:
            raise InvalidParameters(f"an attribute has {ATTRIBUTE_BYTES} bytes, not {len(request.body)}")
        wanted = Attribute.unpack(request.body)
        snap_id = VdiRequest.unpack(request.variant or b"").snapid
        if not wanted.name or not wanted.key:
            raise InvalidParameters("an attribute without name or key")
        if not request.flags & (Flag.CREAT | Flag.DEL):
            await self._vdis.find(wanted.name, wanted.tag, snap_id)
            slot = await self._search(wanted)
            return self._reply(wanted, slot, Result.SUCCESS if slot.found else Result.NO_OBJ)
        async with self._sequencer.exclusive() as lock:
            _, header = (await self._vdis.lookup(lock, wanted.name, wanted.tag, snap_id)).found()
            slot = await self._search(wanted)
            if request.flags & Flag.DEL:
                if not slot.found:
                    return self._reply(wanted, slot, Result.NO_OBJ)
                await self._objects.write(wanted.oid_at(slot.place), 0, b"\0")
                return self._reply(wanted, slot)
            if slot.found and request.flags & Flag.EXCL:
                return self._reply(wanted, slot, Result.VDI_EXIST)
            named = Attribute(wanted.name, wanted.tag, header.create_time, wanted.snap_id, wanted.key, wanted.value)
            # The whole object is replaced at once, so a reader never sees one value's length with another's bytes.
            await self._objects.create(wanted.oid_at(slot.place), 0, named.pack_header() + named.value)
            return self._reply(wanted, slot)

    async def _search(self, wanted: Attribute) -> Slot:
        free: int | None = None
        for step in range(PROBES_MAX):
            attr_id = wanted.first_id + step & INDEX_MASK
            try:
                data = await self._objects.read(wanted.oid_at(attr_id), 0, ATTRIBUTE_HEADER_BYTES)
            except ObjectNotFound:
                return Slot(attr_id if free is None else free, found=False)
            there = _header_only(bytes(data))
            if there.is_tombstone:
                if free is None:
                    free = attr_id
            elif there.same_slot(wanted):
                return Slot(attr_id, found=True)
        raise RequestError("too many attributes share one hash", result=Result.FULL_VDI)

    def _reply(self, wanted: Attribute, slot: Slot, result: Result = Result.SUCCESS) -> Response:
        """The response has the ids even with a refusal, as in the original."""
        state = self._vdis.state
        number = vdi_hash(wanted.name)
        known = state.vdis.scheme_of(number)
        copies = known[0] if known is not None else state.copies
        return Response(result, variant=VdiResponse(number, slot.place, copies).pack())


def _header_only(data: bytes) -> Attribute:
    """The header of an attribute, without its value."""
    return Attribute.unpack(data[: VALUE_OFFSET - 260] + bytes(4) + data[VALUE_OFFSET - 256 : VALUE_OFFSET])
