"""The commands that report health, nodes and deletions (docs/reference/wire-protocol.md#management-commands)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import astuple

import anyio
import cbor2

from sheepdog.contracts.overview import MemberState
from sheepdog.daemon.control.admin.overview import ClusterOverview
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.member_commands import ask_member
from sheepdog.daemon.interfaces import PeerCaller
from sheepdog.errors import SheepdogError
from sheepdog.model.jobs import POSTPONED
from sheepdog.model.scopes import encode_text
from sheepdog.wire import commands

WAIT_MS_MAX = 1000
PAGE_BYTES_MAX = 240 * 1024


class Status:
    """Serves ``health``, ``nodes`` and ``wait``."""

    def __init__(self, vdis: Vdis, overview: ClusterOverview, peers: PeerCaller) -> None:
        self._vdis = vdis
        self._overview = overview
        self._peers = peers

    async def health(self, command: commands.Health) -> Fields:
        state = await self._overview.look()
        disks = [disk for member in state.members for disk in member.disks if not disk.failure]
        problems = [[one.severity, one.about, encode_text(one.text), encode_text(one.advice)] for one in state.problems]
        return {
            "state": state.health, "problems": fitting(problems), "serving": state.serving, "epoch": state.epoch,
            "redundancy": state.copies, "size_bytes": sum(disk.size_bytes for disk in disks),
            "free_bytes": sum(disk.free_bytes for disk in disks),
            **({"objects": astuple(state.census.objects)} if command.census and state.census.counted else {}),
        }  # fmt: skip

    async def nodes(self, command: commands.Nodes) -> Fields:
        state = await self._overview.look()
        absent = {"state": "absent", "zone": None}
        rows = [_node(member) for member in state.members]
        rows += [_node(MemberState(one.name, 0)) | absent | {"absent_since": one.since} for one in state.absent]
        rest = rows[command.skip :]
        page = fitting(rest)
        return {"rows": page, "more": len(page) < len(rest)}

    async def wait(self, command: commands.Wait) -> Fields:
        vid, state = command.vid, self._vdis.state
        if await self._vdis.deletions.wait(vid, wait_s(WAIT_MS_MAX if command.wait is None else command.wait)):
            return {"left": False}
        runner = state.vdis.going[vid].runner if vid in state.vdis.going else state.me.id
        if self._vdis.deletions.is_postponed(vid):
            return {"left": True, "cancelled": POSTPONED}
        if reason := self._vdis.deletions.failure(vid):
            return {"left": True, "failure": reason}
        if runner != state.me.id and not command.here:
            # After a failure another node takes the job over, and reports next time.
            with anyio.move_on_after(WAIT_MS_MAX / 1000), suppress(SheepdogError, cbor2.CBORDecodeError, KeyError):
                answer = await ask_member(self._peers, runner, commands.Wait(vid=vid, wait=0, here=True))
                return {"left": True, "progress": answer["progress"]}
        return {"left": True, "progress": self._vdis.deletions.progress(vid)}


def wait_s(wanted_ms: int) -> float:
    """How long the client wants the command to wait."""
    return min(wanted_ms, WAIT_MS_MAX) / 1000


def _node(member: MemberState) -> Fields:
    return {
        "name": member.name, "state": "serving" if member.serving else "waiting" if member.answers else "silent",
        "zone": member.zone, "gateway": member.gateway, "version": member.version,
        "disks": [[encode_text(disk.path), disk.size_bytes, disk.free_bytes, disk.failure] for disk in member.disks],
        "recovering": member.recovery.active, "absent_since": 0.0,
    }  # fmt: skip


def fitting(rows: Sequence[object]) -> Sequence[object]:
    """The first rows, as far as they fit into one answer."""
    room = PAGE_BYTES_MAX
    for count, row in enumerate(rows):
        room -= len(cbor2.dumps(row))
        if room < 0:
            return rows[: max(count, 1)]
    return rows
