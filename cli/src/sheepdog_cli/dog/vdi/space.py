"""The space that volumes really take, for ``dog vdi list``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from sheepdog.client import admin, placing
from sheepdog.model.sizes import format_bytes
from sheepdog.wire.codec import BODY_BYTES_MAX
from sheepdog.wire.extensions import SPACE_VARIANT, VOLUME_SPACE, SpaceOrder
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import REQUEST_ERRORS, Session, decode_map

WAIT_MS = 10_000
TERMINAL_WAIT_MS = 3000
UNKNOWN = (None, None, None, None)  # name, snapshot id, real bytes, exclusive bytes

type Spaces = Mapping[int, Sequence[Any]]  # by vid, such rows. Any: what CBOR carries


def add_space(session: Session, documents: Sequence[dict[str, object]]) -> None:
    """Adds ``real_bytes`` and ``exclusive_bytes`` to each document. They are ``None`` where they are unknown."""
    rows = (measured(session, WAIT_MS) or {}) if documents else {}
    for document in documents:
        document["real_bytes"], document["exclusive_bytes"] = rows.get(int(str(document["vid"]), 16), UNKNOWN)[2:4]


def add_classes(session: Session, documents: Sequence[dict[str, object]]) -> None:
    """Adds ``class`` to the documents of volumes with a disk class, if the sheep answers this client's request."""
    with suppress(*REQUEST_ERRORS):
        class_of = placing.disk_classes(session.call)
        for document in documents:
            if disk_class := class_of(int(str(document["vid"]), 16)):
                document["class"] = disk_class


def measured(session: Session, wait_ms: int) -> Spaces | None:
    """The figures that the cluster has after that wait; ``None`` unless it is thin."""
    try:
        if not admin.cluster_info(session.call).flags & admin.FLAG_THIN:
            return None
        variant = SPACE_VARIANT.pack(SpaceOrder.VOLUMES, wait_ms)
        response = session.call(VOLUME_SPACE, variant=variant, data_length=BODY_BYTES_MAX)
    except REQUEST_ERRORS:
        return None
    answer = decode_map(response.body) if response.result == Result.SUCCESS else None
    return answer["volumes"] if answer else {}


def space_cells(spaces: Spaces, vid: int, objects_bytes: int) -> tuple[str, str]:
    """The columns Used and Exclusive. Without a measurement, the size of the volume's objects is the upper bound."""
    real, exclusive = spaces.get(vid, UNKNOWN)[2:4]
    used = f"{'<=' * bool(objects_bytes)}{format_bytes(objects_bytes)}" if real is None else format_bytes(real)
    return used, "?" if exclusive is None else format_bytes(exclusive)
