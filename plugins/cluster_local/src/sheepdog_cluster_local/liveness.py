"""Decides whether another member is alive, from its lock, its process and its heartbeat."""

from __future__ import annotations

import os
import time
from typing import NamedTuple

from sheepdog.api import GroupMember
from sheepdog_cluster_local.rendezvous import Rendezvous

TICK_S = 1.0  # at most, between two heartbeats


def tick_s(timeout_s: float) -> float:
    """The heartbeat interval of a member with that timeout."""
    return min(TICK_S, timeout_s / 5)


class Traces(NamedTuple):
    """The notes of a member's join record, which say how to check that it is alive."""

    slot: int
    pid: int
    pid_started: int  # field 22 of /proc/PID/stat, which reveals a reused pid
    pid_space: int  # inode of the pid namespace: a pid means nothing elsewhere
    timeout_ms: int

    @classmethod
    def of(cls, member: GroupMember) -> Traces:
        return cls(*member.notes)


def pid_space() -> int:
    """Identifies the pid namespace of this process; 0 if it is unknown."""
    try:
        return os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return 0


def pid_started(pid: int) -> int | None:
    """When the process began, in ticks since boot; None if it is gone or waits only for its parent (zombie)."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            # the name in parentheses may hold blanks and parentheses
            state, *rest = file.read(4096).rpartition(b")")[2].split()
    except OSError, ValueError:
        return None
    return None if state in (b"Z", b"X") else int(rest[18])


def process_gone(traces: Traces, space: int) -> bool:
    """Whether the process has certainly ended. False if that is unknown."""
    if not space or traces.pid_space != space or traces.pid == os.getpid():
        return False
    return pid_started(traces.pid) != traces.pid_started


def lately_heard(rendezvous: Rendezvous, member: GroupMember) -> bool:
    """Whether the last heartbeat of ``member`` is not late."""
    traces = Traces.of(member)
    late_ns = 2e9 * tick_s(traces.timeout_ms / 1000)
    return time.monotonic_ns() - rendezvous.read_slot(traces.slot).beat_ns < late_ns


def silent_or_unlocked(rendezvous: Rendezvous, member: GroupMember) -> str | None:
    """Why ``member`` is dead by the evidence in FILE; None if it lives."""
    traces = Traces.of(member)
    if not rendezvous.slot_locked(traces.slot):
        return "its process ended"
    slot = rendezvous.read_slot(traces.slot)
    if slot.session != member.session:
        return "its slot has another owner"
    limit_ns = traces.timeout_ms * 1_000_000
    # Read again before the verdict: a read that races the write may see half of each heartbeat.
    if time.monotonic_ns() - slot.beat_ns > limit_ns < time.monotonic_ns() - rendezvous.read_slot(traces.slot).beat_ns:
        return f"no heartbeat for {traces.timeout_ms} ms"
    return None
