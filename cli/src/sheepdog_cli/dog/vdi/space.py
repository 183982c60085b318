"""The space that volumes really take, for ``dog vdi list --json``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from sheepdog.client import admin, placing
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.wire.codec import BODY_BYTES_MAX
from sheepdog.wire.extensions import SPACE_VARIANT, VOLUME_SPACE, SpaceOrder
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import Session, decode_map

WAIT_MS = 10_000
UNKNOWN = (None, None, None, None)  # name, snapshot id, real bytes, exclusive bytes


def add_space(session: Session, documents: Sequence[dict[str, object]]) -> None:
    """Each document has ``real_bytes`` and ``exclusive_bytes``, which are ``None`` where they are unknown."""
    rows = _rows(session) if documents else {}
    for document in documents:
        document["real_bytes"], document["exclusive_bytes"] = rows.get(int(str(document["vid"]), 16), UNKNOWN)[2:4]


def add_classes(session: Session, documents: Sequence[dict[str, object]]) -> None:
    """The documents of volumes with a disk class have ``class``, if the sheep tells this client."""
    with suppress(RequestError, ProtocolError, TransportError):
        class_of = placing.disk_classes(session.call)
        for document in documents:
            if disk_class := class_of(int(str(document["vid"]), 16)):
                document["class"] = disk_class


def _rows(session: Session) -> Mapping[int, Sequence[object]]:
    try:
        if not admin.cluster_info(session.call).flags & admin.FLAG_THIN:
            return {}
        variant = SPACE_VARIANT.pack(SpaceOrder.VOLUMES, WAIT_MS)
        response = session.call(VOLUME_SPACE, variant=variant, data_length=BODY_BYTES_MAX)
    except (RequestError, ProtocolError, TransportError):
        return {}
    answer = decode_map(response.body) if response.result == Result.SUCCESS else None
    return answer["volumes"] if answer else {}
