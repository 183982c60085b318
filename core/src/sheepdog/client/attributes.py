"""All attributes of volumes at once, for programs that save and restore them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from sheepdog.client import admin, orders, volume
from sheepdog.errors import ObjectAbsent
from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.hashing import vdi_hash
from sheepdog.wire import commands
from sheepdog.wire.opcodes import Flag, Op

NUMBERS_MAX = 50_000  # in one command


def attribute_objects(call: admin.Call, names: Iterable[bytes], away: dict[int, str] | None = None) -> Iterator[int]:
    """The ids of the objects that may hold attributes of these volumes. Every sheep searches its store for them.

    :param away: gets the hashes of the names whose attributes may be on absent hosts, each with the reason.
    :raises ObjectAbsent: there are such names, and no ``away``.
    :raises SheepTooOld: the sheep is older than this program.
    :raises RequestError: a member of the cluster does not answer.
    """
    numbers = sorted({vdi_hash(name) for name in names})
    for start in range(0, len(numbers), NUMBERS_MAX):
        some, after, more = numbers[start : start + NUMBERS_MAX], 0, True
        while more:
            answer = orders.demand(call, commands.FindAttributes(numbers=some, after=after))
            for number, text in answer.get("away", {}).items():
                if away is None:
                    error = ObjectAbsent(f"the attributes cannot be listed; {text}")
                    error.absent = text
                    raise error
                away[number] = text
            yield from answer["oids"]
            if more := answer["more"]:
                after = answer["oids"][-1]


def read_attributes(call: admin.Call, name: bytes, oids: Iterable[int]) -> dict[bytes, bytes]:
    """The attributes of the working volume that these objects hold, by key.

    :raises ObjectReadError: one of the objects cannot be read.
    """
    found = (Attribute.unpack(volume.read_object(call, oid, ATTRIBUTE_BYTES)) for oid in oids)
    return {one.key: one.value for one in found if one.name == name and not one.tag and not one.snap_id}


def replace_attributes(call: admin.Call, name: bytes, wanted: Mapping[bytes, bytes]) -> None:
    """Sets these attributes and removes all others, including those left by a deleted volume of that name.

    :raises RequestError: the sheep refuses one.
    """
    before = read_attributes(call, name, attribute_objects(call, [name]))
    for key in sorted(before.keys() | wanted.keys()):
        if before.get(key) != wanted.get(key):
            body = Attribute(name=name, key=key, value=wanted.get(key, b"")).pack()
            flags = Flag.CREAT if key in wanted else Flag.DEL
            admin.expect(call(Op.GET_VDI_ATTR, flags=flags, variant=bytes(32), body=body))
