"""Asks a sheep about volumes that exist but cannot be read. The original does not support this."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from struct import pack
from typing import TypeVar

from sheepdog.client.admin import Call
from sheepdog.client.connection import Buffer
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.absentees import Absentee, absentees_text
from sheepdog.model.health import AbsentVdi as AbsentVdi
from sheepdog.wire import extensions
from sheepdog.wire.results import LACKS_DATA, Result

# Released names of what ``sheepdog.wire`` declares.
OP_VOLUMES_AWAY = extensions.VOLUMES_AWAY

E = TypeVar("E", bound=SheepdogError)

VIDS_AT_ONCE = 256
ANSWER_BYTES_MAX = 4096  # for each vid


def absent_vdis(call: Call, vids: Sequence[int]) -> dict[int, AbsentVdi]:
    """The records of those ``vids`` whose name the sheep knows. An original sheep, or an older one, knows none.

    :raises TransportError: it does not answer.
    """
    found: dict[int, AbsentVdi] = {}
    for start in range(0, len(vids), VIDS_AT_ONCE):
        some = vids[start : start + VIDS_AT_ONCE]
        # An answer is never longer than the request.
        response = call(
            extensions.VOLUMES_AWAY, body=pack(f"<{len(some)}I", *some).ljust(len(some) * ANSWER_BYTES_MAX, b"\0")
        )
        if response.result != Result.SUCCESS:
            break
        for vdi in _unpack(response.body):
            found[vdi.vid] = vdi
    return found


def explained(call: Call, error: E) -> E:
    """Adds to the message of a failed request the hosts that are away and may have its object, or any object."""
    import cbor2

    if error.result in LACKS_DATA:
        with suppress(SheepdogError, cbor2.CBORDecodeError, ValueError, KeyError, TypeError):
            response = call(extensions.VOLUMES_AWAY, oid=next(iter(error.objects), 0), body=bytes(ANSWER_BYTES_MAX))
            if not response.result and (absent := [Absentee(*one) for one in cbor2.loads(response.body)["absent"]]):
                error.absent = absentees_text(absent)
                error.args = (f"{error}; {error.absent}",)
    return error


def _unpack(body: Buffer) -> Iterator[AbsentVdi]:
    import cbor2

    try:
        for entry in cbor2.loads(body)["volumes"]:
            yield AbsentVdi(**{**entry, "away": tuple(entry["away"])})
    except (cbor2.CBORDecodeError, ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"the answer about absent volumes is malformed: {error}") from error
