"""Reads the tenants' ownership of volumes, and stores it for a restored or mirrored volume (``model.ownership``)."""

from __future__ import annotations

from collections.abc import Iterable

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.client.volume_state import VolumeState
from sheepdog.model.ownership import Ownership
from sheepdog.model.settings import IDENTITY, TENANT_BYTES, TENANT_CACHE, TENANT_LABELS, TENANT_SNAPSHOT
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands

TAGS_AT_ONCE = 1000


def read_ownership(call: Call, snapshots: Iterable[VolumeState] = ()) -> dict[str, Ownership]:
    """The ownership of each volume in which a tenant has created or set anything, by name.

    :param snapshots: those that go with the volumes, under the tags that they are to have.
    """
    sizes, labels, caches, taken = (
        {key.decode(): text for key, (_, text) in orders.settings(call, subject).items()}
        for subject in (TENANT_BYTES, TENANT_LABELS, TENANT_CACHE, TENANT_SNAPSHOT)
    )
    if not (sizes or labels or caches or taken):
        return {}
    found = {}
    for name, (_, identity) in orders.settings(call, IDENTITY).items():
        low, high = map(int, sizes[identity].split()) if identity in sizes else (None, 0)
        found[decode_name(name)] = Ownership(low, high or 0, labels.get(identity, ""), caches.get(identity, ""))
    for state in snapshots:
        # A backup gives a tag to a snapshot that has none. A record with another tag is from a failed attempt.
        if state.name in found and taken.get(state.identity) in ("", encode_name(state.tag).hex()):
            found[state.name].tags.append(state.tag)
    return {name: its for name, its in found.items() if its != Ownership()}


def store_ownership(call: Call, name: bytes, note: str, ownership: Ownership) -> None:
    """Stores the ownership of the volume that is being filled under that note.

    :raises Superseded: it has another note by now.
    """
    tags = list(map(encode_name, ownership.tags))
    for start in range(0, len(tags) or 1, TAGS_AT_ONCE):
        command = commands.Own(
            name=name, note=note, low=ownership.low, high=ownership.high, labels=ownership.labels,
            cache=ownership.cache, tags=tags[start : start + TAGS_AT_ONCE],
        )  # fmt: skip
        if "differ" in (orders.send(call, command) or {}):
            raise orders.Superseded([name])
