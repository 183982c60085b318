"""Which requests go into the audit log, and in which words.

A request is recorded when it changes the cluster, a sheep or the catalogue of volumes. Reads and writes of a volume's
data are not. Only the fields that are named here are recorded, so a key or an attribute's value never is.
"""

from __future__ import annotations

import os
import pwd
from typing import Any

import cbor2

from sheepdog.contracts.transport import Channel
from sheepdog.daemon.data.requests.decoding import DECODED
from sheepdog.model.inode import NAME_BYTES
from sheepdog.toolkit.audit import audit
from sheepdog.toolkit.net.tcp import TcpChannel
from sheepdog.wire import extensions as own
from sheepdog.wire.commands import DECLARED
from sheepdog.wire.header import Buffer, Request, Response
from sheepdog.wire.opcodes import OP_TABLE, Flag, Op, op_name
from sheepdog.wire.payloads import VdiRequest
from sheepdog.wire.results import describe

WHAT_CHARACTERS_MAX = 2000
ITEMS_MAX = 500  # of one list; no more fit into a record
CHANGES_MAX = 64

AUDITED = frozenset(
    {
        *(op for op, spec in OP_TABLE.items() if spec.admin),
        Op.CLEANUP, Op.SET_LOGLEVEL, Op.SET_RECOVERY, Op.SET_VNODES, Op.TRACE_ENABLE, Op.TRACE_DISABLE,
        Op.REPAIR_REPLICA, Op.NOTIFY_VDI_ADD, Op.NOTIFY_VDI_DEL, Op.GET_VDI_ATTR,
        own.SCRUB, own.VOLUME_ORDER, own.DRIVER_REPLACE, own.ACCESS,
    }
)  # fmt: skip

_QUERIES = ("status", *(name for name, command in DECLARED.items() if command.query))
_FIELDS = (
    "then", "name", "names", "new", "tag", "id", "force", "policy", "plugin", "step", "keys", "mode", "group", "host",
    "shared", "all", "volumes", "snapshot", "size", "seconds", "disk", "cancel", "lost", "dry_run", "identity",
    "trash", "redundancy", "class", "job", "server",
)  # fmt: skip


def record(channel: Channel, request: Request, response: Response) -> None:
    """Records the request, unless it only asks for something."""
    what, result = _what(request), describe(response.result) if response.result else "ok"
    if what is None:
        return
    if request.opcode in (own.VOLUME_ORDER, own.ACCESS, own.DRIVER_REPLACE):  # a refusal is a part of their answer
        answer = _decoded(response.body)
        result = str(answer.get("why") or answer.get("error") or result) if isinstance(answer, dict) else result
    audit(who(channel), channel.remote, what[:WHAT_CHARACTERS_MAX], result[:WHAT_CHARACTERS_MAX])


def who(channel: Channel) -> str:
    """The role and name of a certificate, the user behind a Unix socket, or ``anonymous``."""
    if channel.identity is not None:
        return str(channel.identity)
    uid = channel.peer_uid if isinstance(channel, TcpChannel) else None
    if uid is None:
        return "anonymous"
    try:
        return f"user {pwd.getpwuid(uid).pw_name}"
    except KeyError:
        return f"user {uid}"


def _what(request: Request) -> str | None:
    opcode, name = request.opcode, op_name(request.opcode)
    if opcode in (own.VOLUME_ORDER, own.ACCESS):
        return _order(DECODED.get())
    if opcode == own.DRIVER_REPLACE:
        servers = DECODED.get()
        return f"replace voter {_shown(servers[:2] if isinstance(servers, list) else None)}"
    if opcode == own.SCRUB:
        return {b"\1": "scrub start", b"\2": "scrub stop"}.get((request.variant or b"")[:1])
    if opcode == Op.GET_VDI_ATTR:
        return f"set attribute name={_text(request.body)}" if request.flags & (Flag.CREAT | Flag.DEL) else None
    if opcode == Op.WRITE_OBJ:
        return f"change header oid={request.oid:016x}"
    if opcode in (Op.NEW_VDI, Op.DEL_VDI):
        asked = VdiRequest.unpack(request.variant or b"")
        details = {"size": asked.vdi_size, "base": asked.base_vdi_id and f"{asked.base_vdi_id:x}", "id": asked.snapid}
        details |= {"tag": _text(request.body[NAME_BYTES:])}
        return " ".join([f"{name} name={_text(request.body)}", *(f"{k}={v}" for k, v in details.items() if v)])
    return f"{name} {_text(request.body)}" if opcode in (Op.MD_PLUG, Op.MD_UNPLUG, Op.MAKE_FS) else name


def _order(fields: Any) -> str | None:  # Any: what CBOR carries, as in what follows
    if not isinstance(fields, dict):
        return "malformed management command"
    if fields.get("do") in _QUERIES:
        return None
    if fields.get("do") == "key" and "key" not in fields:
        return None
    words = [_shown(fields.get("do")), *(f"{key}={_shown(fields[key])}" for key in _FIELDS if fields.get(key))]
    if isinstance(expected := fields.get("expect"), list):
        words.append("names=" + _shown([one[:1] for one in expected[:ITEMS_MAX] if isinstance(one, list)]))
    if isinstance(changes := fields.get("changes"), list):
        words += [_shown(change[:2]) for change in changes[:CHANGES_MAX] if isinstance(change, list)]
    return " ".join(words)


def _shown(value: Any) -> str:
    """The value as text. The work is bounded by the length of a record, not by the size of the value."""
    words: list[str] = []
    waiting, length = [value], 0
    while waiting and length < WHAT_CHARACTERS_MAX:
        one = waiting.pop()
        length += 1
        if isinstance(one, list):
            waiting += reversed(one[:ITEMS_MAX])
        else:
            one = one[:WHAT_CHARACTERS_MAX] if isinstance(one, str | bytes) else "{}" if isinstance(one, dict) else one
            words.append(os.fsdecode(one) if isinstance(one, bytes) else str(one))
            length += len(words[-1])
    return ",".join(words)


def _text(body: Buffer) -> str:
    return os.fsdecode(bytes(body[:NAME_BYTES]).partition(b"\0")[0])


def _decoded(body: Buffer) -> Any:
    try:
        return cbor2.loads(body)
    except (cbor2.CBORDecodeError, ValueError, RecursionError):
        return None
