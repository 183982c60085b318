"""Membership on top of any totally ordered log, which cluster drivers share.

A driver needs only a service that appends records to one log, which all members read in the same order: a file, a queue
of znodes, keys by revision, or a Raft log. :class:`GroupState` is the state machine that every session runs over that
log. A record's effect is decided when it is read, not when it is written, so all members reach the same result:

* A record of a session that is not a member (it left, was declared dead, or its join was refused) is ignored. So any
  number of members may report the same failure, and what a slow process appends after its own ``Left`` is not
  delivered.
* A join under the identity of a current member is ignored. The joining node sees that, and decides what to do.
* The broadcasts and updates of a session are numbered, and a repeated number is ignored. So an append whose outcome is
  unknown can be retried.

Records are CBOR arrays ``[version, kind, session, ...]``.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

import cbor2

from sheepdog.contracts.cluster import PAYLOAD_BYTES_MAX, Delivered, Event, Joined, Left, Updated
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node

RECORD_VERSION = 1


class RecordDamaged(Exception):
    """A log record is malformed. The driver turns this into ``ConfigError`` or ``SessionLost``."""


class Kind(IntEnum):
    JOIN = 1
    LEAVE = 2
    SEND = 3
    UPDATE = 4
    SNAPSHOT = 5


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A session that has joined.

    :param session: a random id that the session chooses; never reused.
    :param notes: data that this member's driver passes to the other drivers.
    :param number: the sequence number of its last applied broadcast or update.
    """

    session: bytes
    node: Node
    notes: tuple[int, ...] = ()
    number: int = 0


class GroupState:
    """The members after all records up to some position, oldest first."""

    def __init__(self) -> None:
        self.members: dict[bytes, GroupMember] = {}
        self.snapshot_at = 0
        """The highest position in the snapshot records that were applied."""
        self.session = b""
        """The session whose record was applied last."""

    def copy(self) -> GroupState:
        """Returns an independent copy."""
        twin = GroupState()
        twin.members = dict(self.members)
        twin.snapshot_at = self.snapshot_at
        return twin

    @property
    def view(self) -> tuple[Node, ...]:
        """The members' nodes, as ``Joined``, ``Left`` and ``Updated`` have them."""
        return tuple(member.node for member in self.members.values())

    def named(self, node: Node) -> GroupMember | None:
        """The member that has the identity of ``node``."""
        return next((member for member in self.members.values() if member.node.id == node.id), None)

    @staticmethod
    def join_record(member: GroupMember, greeting: bytes) -> bytes:
        """Encodes a join. It takes effect if no member has the same identity when it is applied."""
        return cbor2.dumps([RECORD_VERSION, Kind.JOIN, member.session, _fields(member), greeting])

    @staticmethod
    def leave_record(session: bytes) -> bytes:
        """Encodes a leave, or the report of a failed member."""
        return cbor2.dumps([RECORD_VERSION, Kind.LEAVE, session])

    @staticmethod
    def send_record(session: bytes, number: int, payload: bytes) -> bytes:
        """Encodes a broadcast.

        :param number: at least 1, and larger than in any earlier record of this session.
        """
        return cbor2.dumps([RECORD_VERSION, Kind.SEND, session, number, payload])

    @staticmethod
    def update_record(session: bytes, number: int, node: Node) -> bytes:
        """Encodes a new node record.

        :param number: from the same sequence as in ``send_record``.
        """
        return cbor2.dumps([RECORD_VERSION, Kind.UPDATE, session, number, node.pack()])

    def snapshot_record(self, session: bytes, position: int) -> bytes:
        """Encodes this state, which is valid at ``position`` of the log."""
        fields = [_fields(member) for member in self.members.values()]
        return cbor2.dumps([RECORD_VERSION, Kind.SNAPSHOT, session, position, fields])

    @classmethod
    def from_snapshot(cls, record: bytes) -> tuple[GroupState, int]:
        """Decodes a snapshot record into the state and its position.

        :raises RecordDamaged: it is not a snapshot record.
        """
        kind, _, rest = _parse(record)
        if kind is not Kind.SNAPSHOT:
            raise RecordDamaged("no snapshot where one was expected")
        state = cls()
        try:
            state.snapshot_at, members = rest
            for member in map(_member, members):
                state.members[member.session] = member
        except (TypeError, ValueError, IndexError, SheepdogError) as error:
            raise RecordDamaged("a snapshot is invalid") from error
        return state, state.snapshot_at

    def apply(self, record: bytes) -> Event | None:
        """Applies a record, and returns its event, or None if it has no effect on members.

        :raises RecordDamaged: the record is malformed.
        """
        kind, session, rest = _parse(record)
        self.session = session
        try:
            match kind:
                case Kind.JOIN:
                    member, greeting = _member(rest[0]), _payload(rest[1])
                    if session in self.members or self.named(member.node) is not None:
                        return None
                    self.members[session] = member
                    return Joined(member.node, greeting, self.view)
                case Kind.SNAPSHOT:
                    self.snapshot_at = max(self.snapshot_at, rest[0])
                    return None
            known = self.members.get(session)
            if known is None:
                return None
            if kind is Kind.LEAVE:
                del self.members[session]
                return Left(known.node, self.view)
            number, content = rest
            if number <= known.number:
                return None
            if kind is Kind.SEND:
                payload = _payload(content)
                self.members[session] = replace(known, number=number)
                return Delivered(known.node.id, payload)
            node = Node.unpack(content)
            if node.id != known.node.id:
                raise RecordDamaged("an update changes an identity")
            self.members[session] = replace(known, number=number, node=node)
            return Updated(node, self.view)
        except (TypeError, ValueError, IndexError, SheepdogError) as error:
            raise RecordDamaged(f"a {kind.name} record is invalid") from error


def _fields(member: GroupMember) -> list[Any]:  # Any: bytes and integers, as CBOR takes them
    return [member.session, member.node.pack(), list(member.notes), member.number]


def _member(fields: list[Any]) -> GroupMember:  # Any: as above
    session, node, notes, number = fields
    return GroupMember(session, Node.unpack(node), tuple(notes), number)


def _payload(content: Any) -> bytes:  # Any: what CBOR held
    if not isinstance(content, bytes) or len(content) > PAYLOAD_BYTES_MAX:
        raise ValueError("no payload")
    return content


def _parse(record: bytes) -> tuple[Kind, bytes, list[Any]]:  # Any: the fields of the kind
    try:
        version, kind, session, *rest = cbor2.loads(record)
        if version != RECORD_VERSION:
            raise RecordDamaged(f"record version {version} is unknown")
        return Kind(kind), session, rest
    except (cbor2.CBORDecodeError, TypeError, ValueError) as error:
        raise RecordDamaged("a record is not understood") from error
