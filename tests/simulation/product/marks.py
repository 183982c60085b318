"""Reads the logs of the nodes: it counts the rare branches that they reach, and fails the run for signs of a bug.

A *mark* is the name of a rare event. The simulated hardware counts its own, and ``LOGGED`` names those of the product
by their log lines, so the product needs no code for them. A test that exists for a branch requires its mark.
"""

import logging
import re
from functools import cache

from sheepdog.errors import SheepdogError

from .system.kernel import kernel

LOGGED = {
    "the write log is replayed": r"journal: replayed",
    "a damaged write log is given up": r"the node does not replay this log|the node replays only the data",
    "a write log is torn": r"ends with a torn record",
    "a state file is restored": r"restoring it from",
    "a node leaves for a hanging disk": r"leaving the cluster for now",
    "a node runs without its disks": r"the node runs without its disks",
    "a node uses its disks again": r"the node uses its disks again",
    "a disk is missed": r"it was pulled or unmounted",
    "a node continues without a disk": r"the node continues without the disk",
    "an absent disk returns": r"the disk %s is back$",
    "a dead process is expelled": r"is dead: its process has exited",
    "a silent member is dropped": r"is dead: no heartbeat",
    "a node joins again": r"the session with the cluster ended",
    "a follower becomes a voter": r"becomes a raft voter",
    "a leader hands over": r"cannot reach this raft leader",
    "a voter has lost entries": r"the raft log in %s has lost entries",
    "the cluster continues without a host": r"the cluster continues without",
    "a bad block is repaired": r"was repaired on node",
    "a write to shards is rolled back": r"rolling back a write",
    "replicas are resynced": r"was resynced",
    "an object is repaired by block": r"was repaired by block",
    "an epoch has a kept ring": r"replicas stay on",
    "a kept ring ends": r"the vacancies of epoch",
    "standby replicas are given up": r"the standby shards may have missed",
    "a guest waits for a host": r"a guest waits; ",
    "a node steps aside": r"steps aside:",
    "a sick node returns": r"returns to service",
    "a vid is spent": r"need no inode any more",
    "a voter cannot write": r"this voter stops responding",
}
RARE = (
    "a node continues without a disk", "an absent disk returns", "a node uses its disks again",
    "a guest waits for a host", "a guest gives up a write", "a guest vanishes", "a connection is replaced",
    "a coded write is torn", "a write to shards is rolled back", "replicas are resynced", "a kept ring ends",
    "a snapshot is resumed", "a vid is spent", "a volume is leased", "a silent member is dropped",
    "a leader sends its snapshot", "a page is torn", "shared layers are merged", "private layers are merged",
)  # fmt: skip
"""The paths that guard data only after a fault. Each must act in one of ``RARE_SEEDS`` seeds."""
RARE_SEEDS = 20
ADDRESS = re.compile(r"0x[0-9a-f]{12}\b")  # in memory, which differs from run to run
BUGS = re.compile(
    r"copy of the log of .* differs|truncating already-applied|raft log entry \d+ is invalid"
    r"|will be retried: Invalid parameters"
)
DAMAGE = re.compile(r"damaged|corrupt|lacks acknowledged|has lost entries|older copy|lost its stamp|is too short")
"""No node may say this unless the run has damaged a file."""
TORN = re.compile(r"metadata ends with a damaged record|a damaged entry of recovery.removed")  # as after a power cut


def too_rare(seen, count):
    """:param seen: by mark, in how many of ``count`` seeds it has acted."""
    return [name for name in RARE if seen[name] < max(1, count // RARE_SEEDS)]


@cache
def _marks_of(template):
    return [name for name, pattern in LOGGED.items() if re.search(pattern, template)]


class LogReader(logging.Handler):
    def __init__(self, world):
        super().__init__()
        self._world = world

    def handle(self, record):
        text = ADDRESS.sub("", record.getMessage())
        self.write(text)
        kernel.marks.update(_marks_of(str(record.msg)))
        if record.levelno >= logging.ERROR:
            kernel.current.process.private.get("errors", []).append(text)
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not isinstance(error, SheepdogError):
            error.add_note(f"{kernel.current.process.name} has logged: {text}")
            kernel.fail(error)
        elif BUGS.search(text) or (record.levelno >= logging.WARNING and self._is_false_alarm(text)):
            kernel.fail(AssertionError(f"{kernel.current.process.name} has logged: {text}"))

    def _is_false_alarm(self, text):
        return not self._world.damaged and DAMAGE.search(text) and not TORN.search(text)

    def write(self, text):
        """It also takes the place of stdout and stderr."""
        self._world.log(f"{kernel.current.process.name if kernel.current else ''}: {text.rstrip()}")

    def isatty(self):
        return False
