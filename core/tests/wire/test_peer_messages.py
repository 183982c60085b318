"""The named messages between sheep have the bytes that release 1.1.0 sends and expects."""

from __future__ import annotations

import pytest

from sheepdog.wire import peer_messages as m
from sheepdog.wire.header import Request, unpack_request

DATA = b"data"
BODY = {"flags": 1, "data_length": 4}

# A message about object 9, its opcode, and the header fields that are not zero.
MESSAGES = [
    (m.ForwardedChange(0xE3, 9, 10, DATA, 3, 0x21), 0xE3, BODY | {"offset": 10, "copies": 3, "copy_policy": 0x21}),
    (m.ForwardedChange(0xE1, 9, 0, DATA, source=8), 0xE1, BODY | {"flags": 3, "cow_oid": 8}),
    (m.ForwardedChange(0xE4, 9, 0), 0xE4, {"flags": 1}),
    (m.ForwardedChange(0xE6, 9, 10, length=512), 0xE6, {"flags": 3, "offset": 10, "cow_oid": 512}),
    (m.ForwardedRead(9, 10, 11, 3, 0x21), 0xED, {"offset": 10, "data_length": 11, "copies": 3, "copy_policy": 0x21}),
    (m.Resync(9, True), 0xE7, {"offset": 1}),
    (m.Resync(9, False), 0xE7, {}),
    (m.Resync(9, False, True), 0xE7, {"offset": 2}),
    (m.LeaseRequest(0xF1, 9, 5), 0xF1, {"cow_oid": 5}),
    (
        m.ShardRead(9, 10, 11, 2, 0x21, 0x80, 4),
        0xA4,
        {"offset": 10, "data_length": 11, "ec_index": 2, "copy_policy": 0x21, "flags": 0x80, "tgt_epoch": 4},
    ),
    (m.ReplicaWrite(9, 10, DATA, 3, 6, 5), 0xA5, BODY | {"offset": 10, "copies": 3, "cow_oid": 6, "tail": 5}),
    (
        m.ReplicaDiscard(9, 10, 11, 3, 6, 5),
        0xE6,
        {"offset": 10, "data_length": 11, "copies": 3, "cow_oid": 6, "tail": 5},
    ),
    (
        m.ShardChange(0xEE, 9, 10, DATA, 3, 0x21, 2, 6, 5, 77, True),
        0xEE,
        BODY
        | {"flags": 0x801, "offset": 10, "copies": 3, "copy_policy": 0x21, "ec_index": 2, "cow_oid": 6}
        | {"tail": 5, "tgt_epoch": 77},
    ),
    (
        m.ShardCopy(9, 8, 99, 3, 0x21, 2, 6, 5),
        0xDD,
        {"cow_oid": 8, "offset": 99, "copies": 3, "copy_policy": 0x21, "ec_index": 2, "tgt_epoch": 6, "tail": 5},
    ),
    (m.ShardRemoval(9, 2, 0x21, 5), 0xA6, {"ec_index": 2, "copy_policy": 0x21, "tail": 5}),
    (m.ForwardedChange(0xE3, 9, 0, DATA, cached=True), 0xE3, BODY | {"flags": 5}),  # these three are new in 1.2
    (m.ReplicaWrite(9, 0, DATA, cached=True), 0xA5, BODY | {"flags": 5}),
    (m.CacheFlush(), 0xF7, {"oid": 0}),
    (m.BatchRemoval(DATA, forwarded=True), 0xA6, BODY | {"oid": 0, "offset": 1}),  # new in 1.3
    (m.LowWater(5), 0xE8, {"oid": 0, "tail": 5}),
    (m.UndoHello(1 << 40, 5), 0xEF, {"oid": 0, "cow_oid": 1 << 40, "tail": 5}),
    (m.UndoQuery(9, 6, 64), 0xEB, {"cow_oid": 6, "data_length": 64}),
    (m.UndoDecision(9, 6, True), 0xEC, {"cow_oid": 6, "tgt_epoch": 1}),
]


@pytest.mark.parametrize(("message", "opcode", "fields"), MESSAGES, ids=[type(row[0]).__name__ for row in MESSAGES])
def test_bytes(message, opcode, fields):
    """Each field is at its place, and decoding gives the message back."""
    header = message.header(12, 34)
    request = unpack_request(header)
    request.body = message.data

    assert header == Request(opcode, proto=0x0A, epoch=12, id=34, **{"oid": 9} | fields).pack()
    assert not hasattr(message, "of") or message.of(request) == message


def test_every_message_has_a_row():
    """A new message needs its bytes in the table."""
    kinds = {kind.__name__ for kind in m.Message.__subclasses__()}

    assert {type(row[0]).__name__ for row in MESSAGES} == kinds
