"""What sheep say to each other through the cluster driver: CBOR maps, versioned and bounded.

Two kinds of payload exist. A *greeting* travels with a join and tells what the joiner knows of the cluster. A
*message* is broadcast: changes of the replicated state, claims of the cluster-wide lock, and admission. Keys are short
because a payload has at most 128 KiB; unknown keys and unknown kinds are skipped, so that a newer sheep can say more.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import cbor2

from sheepdog.contracts.cluster import PAYLOAD_BYTES_MAX
from sheepdog.daemon.schemes import Coding, pack_codings, unpack_coding, unpack_codings
from sheepdog.errors import PayloadTooLarge, ProtocolError
from sheepdog.model.disk_classes import NO_CLASSES, ClassMap
from sheepdog.model.features import KNOWN, FeatureSet, unpack_names
from sheepdog.model.inode import NAME_BYTES
from sheepdog.model.node import Node, NodeId, VnodeMode, pack_nodes, unpack_nodes
from sheepdog.model.overlays import ORIGINS_MAX
from sheepdog.model.vdi_state import LockState, VdiState

VERSION = 1
INVENTORY_BYTES_MAX = 64 * 1024  # of volume states in one payload, so that a greeting's node list fits beside them
READY = "ready"  # the welcomed sender has the state, so the members can drop their copies

CHANGE = "change"  # apply a change of the replicated state
CLAIM = "claim"  # queue for the cluster-wide lock
RELEASE = "release"  # release the lock, or leave the queue, without a change
INVENTORY = "inventory"  # volumes that the joining sender knows from its own disks
WELCOME = "welcome"
REFUSE = "refuse"
PING = "ping"  # means nothing: its sender measures how long it takes to come back
STAMP = "stamp"  # the wall-clock time of an epoch, so that every member records the same
FAILED = "failed"  # the sender could not apply the change at a position
APPLIED = "applied"  # answers FAILED: the sender could

Fields = dict[str, Any]  # Any: CBOR carries ints, bytes, text, lists and maps


def encode(fields: Mapping[str, Any]) -> bytes:
    """The payload.

    :raises PayloadTooLarge: above the limit of the cluster contract.
    """
    payload = cbor2.dumps(dict(fields))
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(f"a payload of {len(payload)} bytes; at most {PAYLOAD_BYTES_MAX} can be broadcast")
    return payload


def decode(payload: bytes) -> Fields:
    """The map inside a payload.

    :raises ProtocolError: not a map of text keys, too long, or of another version.
    """
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise ProtocolError(f"a payload of {len(payload)} bytes")
    return decode_map(payload)


def decode_map(data: bytes) -> Fields:
    """The map inside ``data``, whatever its length (state transfer).

    :raises ProtocolError: as ``decode``.
    """
    try:
        fields = cbor2.loads(data)
    except (cbor2.CBORDecodeError, ValueError, RecursionError) as error:
        raise ProtocolError(f"a payload is not CBOR: {error}") from error
    if not isinstance(fields, dict) or not all(isinstance(key, str) for key in fields):
        raise ProtocolError("a payload is not a map of text keys")
    if fields.get("v") != VERSION:
        raise ProtocolError(f"a payload has version {fields.get('v')!r}, not {VERSION}")
    return fields


def message(kind: str, token: int = 0, **fields: Any) -> bytes:
    """A broadcast of ``kind``; ``token`` lets the sender recognise its own delivery."""
    return encode({"v": VERSION, "k": kind, "t": token, **fields})


def integer(fields: Mapping[str, Any], key: str, default: int = 0) -> int:
    """An unsigned 64-bit field, ``default`` when absent.

    :raises ProtocolError: something else is there.
    """
    value = fields.get(key, default)
    if isinstance(value, bool):
        return int(value)
    if not isinstance(value, int) or not 0 <= value < 1 << 64:
        raise ProtocolError(f"field {key!r} is not an unsigned integer: {value!r:.60}")
    return value


def octets(fields: Mapping[str, Any], key: str, default: bytes = b"") -> bytes:
    """A byte string, ``default`` when absent.

    :raises ProtocolError: something else is there.
    """
    value = fields.get(key, default)
    if not isinstance(value, bytes):
        raise ProtocolError(f"field {key!r} is not a byte string: {type(value).__name__}")
    return value


def text(fields: Mapping[str, Any], key: str) -> str:
    """A text, empty when absent.

    :raises ProtocolError: something else is there.
    """
    value = fields.get(key, "")
    if not isinstance(value, str):
        raise ProtocolError(f"field {key!r} is not a string: {type(value).__name__}")
    return value


def sequence(fields: Mapping[str, Any], key: str) -> list[Any]:
    """A list of whatever CBOR carries, empty when absent.

    :raises ProtocolError: something else is there.
    """
    value = fields.get(key, [])
    if not isinstance(value, list):
        raise ProtocolError(f"field {key!r} is not a list")
    return value


def pack_records(nodes: Sequence[Node]) -> bytes | list[bytes]:
    """Node records as a field: in a row, or in a list where some announce disks, so that none takes the room of 32."""
    return [node.pack() for node in nodes] if any(node.disks for node in nodes) else pack_nodes(nodes)


def unpack_records(fields: Mapping[str, Any], key: str) -> tuple[Node, ...]:
    """The records of a field that ``pack_records`` made, none when absent.

    :raises ProtocolError: something else is there.
    """
    value = fields.get(key)
    if isinstance(value, list) and all(isinstance(record, bytes) for record in value):
        return tuple(map(Node.unpack, value))
    return unpack_nodes(octets(fields, key))


def pack_state(state: VdiState) -> list[Any]:
    """One volume state; the lock is left out if there is none, and the name if it is unknown."""
    fields: list[Any] = [
        state.vid,
        state.copies,
        state.copy_policy,
        state.block_size_shift,
        state.parent_vid,
        state.snapshot | state.deleted << 1 | state.unit_shift << 2 | state.anchor << 8 | state.revision << 32,
    ]
    if state.lock_state is not LockState.UNLOCKED:
        fields.append(state.pack())
    if state.name or state.snap_id or state.disk_class or state.origins:
        fields += [None] * (7 - len(fields))
        fields += [state.name, state.snap_id]
    if state.disk_class or state.origins:
        fields.append(state.disk_class)
    if state.origins:
        fields.append(list(state.origins))
    return fields


def unpack_state(fields: Any) -> VdiState:
    """Decodes the result of ``pack_state``.

    :raises ProtocolError: it is malformed.
    """
    if not isinstance(fields, list) or len(fields) < 6 or not all(isinstance(value, int) for value in fields[:6]):
        raise ProtocolError("a volume state is malformed")
    vid, copies, policy, shift, parent, bits = fields[:6]
    if not (0 < vid < 1 << 24 and 0 <= parent < 1 << 24 and max(copies, policy, shift) < 256 and min(fields[:6]) >= 0):
        raise ProtocolError(f"a volume state is out of range: {fields[:6]}")
    name, snap_id = fields[7:9] if len(fields) > 8 else (b"", 0)
    if not (isinstance(name, bytes) and len(name) < NAME_BYTES and isinstance(snap_id, int) and 0 <= snap_id < 1 << 32):
        raise ProtocolError(f"the name of vid={vid:x} is malformed")
    disk_class = fields[9] if len(fields) > 9 and isinstance(fields[9], str) else ""
    origins = tuple(fields[10]) if len(fields) > 10 and isinstance(fields[10], list) else ()
    if len(origins) > ORIGINS_MAX or not all(isinstance(origin, int) and 0 < origin < 1 << 24 for origin in origins):
        raise ProtocolError(f"the origins of vid={vid:x} are malformed")
    unit_shift = bits >> 2 & 0x3F
    if len(fields) > 6 and isinstance(fields[6], bytes):
        locked = replace(VdiState.unpack(fields[6]), unit_shift=unit_shift)
        return replace(locked, name=name, snap_id=snap_id, disk_class=disk_class, revision=bits >> 32, origins=origins)
    return VdiState(
        vid=vid,
        copies=copies,
        copy_policy=policy,
        block_size_shift=shift,
        parent_vid=parent,
        snapshot=bool(bits & 1),
        deleted=bool(bits & 2),
        anchor=bits >> 8 & 0xFFFFFF,
        name=name,
        snap_id=snap_id,
        disk_class=disk_class,
        revision=bits >> 32,
        origins=origins,
        unit_shift=unit_shift,
    )


def unpack_states(value: Any) -> list[VdiState]:
    """A list of states.

    :raises ProtocolError: it is not.
    """
    if not isinstance(value, list):
        raise ProtocolError("a list of volume states is missing")
    return [unpack_state(fields) for fields in value]


PLAIN, TLS = 1, 2
"""Bits of ``Greeting.speaks``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    """What a greeting and a state transfer both say: the cluster's configuration, and its newest epoch."""

    ctime: int = 0
    epoch: int = 0
    epoch_time: int = 0  # when ``epoch`` began
    flags: int = 0
    copies: int = 0
    copy_policy: int = 0
    block_size_shift: int = 0
    store: str = ""
    recovery_disabled: bool = False
    classes: ClassMap = NO_CLASSES  # of ``epoch``
    knows: frozenset[str] = KNOWN  # the features of the sender's release

    def packed_facts(self) -> Fields:
        """These fields by their keys in a payload."""
        return {
            "v": VERSION,
            "ctime": self.ctime,
            "epoch": self.epoch,
            "time": self.epoch_time,
            "flags": int(self.flags),
            "copies": self.copies,
            "policy": self.copy_policy,
            "shift": self.block_size_shift,
            "store": self.store,
            "norec": self.recovery_disabled,
            "classes": self.classes.pack(),
            "knows": sorted(self.knows),
        }

    @staticmethod
    def facts_in(fields: Fields) -> Fields:
        """Reverses ``packed_facts``, and returns the fields by their names."""
        return {
            "ctime": integer(fields, "ctime"),
            "epoch": integer(fields, "epoch"),
            "epoch_time": integer(fields, "time"),
            "flags": integer(fields, "flags"),
            "copies": integer(fields, "copies"),
            "copy_policy": integer(fields, "policy"),
            "block_size_shift": integer(fields, "shift"),
            "store": text(fields, "store"),
            "recovery_disabled": bool(integer(fields, "norec")),
            "classes": ClassMap.unpack(octets(fields, "classes")),
            "knows": unpack_names(fields.get("knows", [])),
        }


@dataclass(frozen=True, slots=True)
class Greeting(ClusterFacts):
    """What a joiner knows: the cluster it was formatted in (``ctime`` 0: none) and the members of its newest epoch."""

    proto: int
    nonce: int  # tells this join from an earlier one under the same identity
    auto_vnodes: bool = True
    vnode_mode: VnodeMode = VnodeMode.NODE
    gateway: bool = False
    members: tuple[Node, ...] = ()
    inventory: tuple[VdiState, ...] = field(default=())
    unfinished: tuple[Any, ...] = field(default=())  # half-done volumes: their own form, see Vdis
    complete: bool = True  # False: INVENTORY messages with the rest follow
    codings: Mapping[int, Coding] = field(default_factory=dict)  # what policy bytes mean where it was formatted
    installed: tuple[Coding, ...] = ()  # redundancy plugins
    speaks: int = PLAIN  # how other hosts may talk to it
    directory: Fields = field(default_factory=dict)  # identity and generations: their own form, see Generations
    features: FeatureSet = field(default_factory=FeatureSet)  # of the cluster that it was formatted in
    metadata: tuple[int, ...] = ()  # how new its copy is: its own form, see OrderedSettings
    witness: bool = False
    server: str | None = None  # its address among the driver's built-in servers: empty for none, ``None`` if unknown

    def pack(self) -> bytes:
        """The greeting as a payload.

        :raises PayloadTooLarge: more members than fit; see the limits in the documentation of the cluster contract.
        """
        return encode(
            {
                **self.packed_facts(),
                "proto": self.proto,
                "nonce": self.nonce,
                "auto": self.auto_vnodes,
                "disks": self.vnode_mode is VnodeMode.DISK,
                "gateway": self.gateway,
                "members": pack_records(self.members),
                "vdis": [pack_state(state) for state in self.inventory],
                "half": list(self.unfinished),
                "all": self.complete,
                "codings": pack_codings(self.codings),
                "speaks": self.speaks,
                "dir": self.directory,
                "features": self.features.pack(),
                "meta": list(self.metadata),
                "witness": self.witness,
                "records": True,  # release 1.5 would otherwise wait until a witness has stored each epoch
                "server": self.server,
                "coders": [list(coding) for coding in self.installed],
            }
        )

    @classmethod
    def unpack(cls, payload: bytes) -> Greeting:
        """The greeting inside a payload.

        :raises ProtocolError: it holds none.
        """
        fields = decode(payload)
        return cls(
            **cls.facts_in(fields),
            proto=integer(fields, "proto"),
            nonce=integer(fields, "nonce"),
            auto_vnodes=bool(integer(fields, "auto", 1)),
            vnode_mode=VnodeMode.DISK if integer(fields, "disks") else VnodeMode.NODE,
            gateway=bool(integer(fields, "gateway")),
            members=unpack_records(fields, "members"),
            inventory=tuple(unpack_states(fields.get("vdis", []))),
            unfinished=tuple(fields["half"]) if isinstance(fields.get("half"), list) else (),
            complete=bool(integer(fields, "all", 1)),
            codings=unpack_codings(fields.get("codings", [])),
            installed=tuple(unpack_coding(value) for value in sequence(fields, "coders")),
            speaks=integer(fields, "speaks", PLAIN),
            directory=fields["dir"] if isinstance(fields.get("dir"), dict) else {},
            features=FeatureSet.unpack(fields.get("features")),
            metadata=tuple(number for number in sequence(fields, "meta") if isinstance(number, int)),
            witness=bool(integer(fields, "witness")),
            server=None if fields.get("server") is None else text(fields, "server"),
        )


def inventory_chunks(states: Sequence[VdiState]) -> list[tuple[VdiState, ...]]:
    """``states`` in order, cut so that each piece fits into one payload; at least one piece, possibly empty."""
    chunks: list[list[VdiState]] = [[]]
    size = 0
    for state in states:
        length = (1500 if state.lock_state is not LockState.UNLOCKED else 32) + len(state.name) + 8
        length += len(state.disk_class) + 4 * bool(state.revision)
        if size + length > INVENTORY_BYTES_MAX:
            chunks.append([])
            size = 0
        chunks[-1].append(state)
        size += length
    return [tuple(chunk) for chunk in chunks]


def inventory_messages(chunks: Sequence[Sequence[VdiState]]) -> list[bytes]:
    """INVENTORY payloads for what did not fit into a greeting; the last one says so."""
    return [
        message(INVENTORY, vdis=[pack_state(state) for state in chunk], last=number == len(chunks) - 1)
        for number, chunk in enumerate(chunks)
    ]


def node_id_field(fields: Mapping[str, Any], key: str) -> NodeId:
    """A packed node id.

    :raises ProtocolError: something else is there.
    """
    data = octets(fields, key)
    if len(data) != 40:
        raise ProtocolError(f"field {key!r} is not a node id")
    return NodeId.unpack(data)
