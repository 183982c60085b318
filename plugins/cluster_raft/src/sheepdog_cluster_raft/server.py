"""The thread that runs this sheep's copy of the log, as a voter or as a follower.

The log decides the role. When the role changes, the current server hands its entries and its snapshot to a new one. The
session therefore misses no entry, and the other members do not see it leave.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from sheepdog.api import ClusterUnavailable, ConfigError, check_access
from sheepdog_cluster_raft.epochs import Epochs, is_complete
from sheepdog_cluster_raft.files import LOCK, open_expendable
from sheepdog_cluster_raft.journal import LATEST, RETRY_S, JournalDamaged, Latest
from sheepdog_cluster_raft.library import FAIL_REASON
from sheepdog_cluster_raft.log import TICK_S, Applied, ReplicatedLog, voters_entry
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.voters import Voters

logger = logging.getLogger(__name__)

POLL_S = 1.0
UNCONNECTED_S = 10.0  # without a connection to a voter, before the status says so
JOIN_S = 15.0  # an abandoned join must not keep its own thread, and with it the process, for ever


def lock(directory: Path) -> int:
    """Locks the directory against other processes, until the returned descriptor is closed.

    :raises OSError: another process has the lock, or the directory cannot be written.
    """
    descriptor = open_expendable(directory / LOCK, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        raise OSError(error.errno, "another process uses it") from error
    return descriptor


def claim(options: RaftOptions, until: ExitStack) -> None:
    """Creates and locks the directory of a voter. A follower needs none, because it keeps its log in memory.

    :raises ConfigError: the directory cannot be used.
    """
    if not options.votes:
        return
    assert options.directory is not None, "a voter without a directory"
    directory = Path(options.directory)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        until.callback(os.close, lock(directory))
    except OSError as error:
        raise ConfigError(f"cannot use raft directory {directory}: {error.strerror}") from error


class Server:
    """A :class:`ReplicatedLog` and the thread that runs it."""

    def __init__(self, options: RaftOptions) -> None:
        self._options = options
        self._stopping = False
        self.complete = True
        """False if this voter may have forgotten entries that it has acknowledged (``epochs``)."""
        self._unconnected_s: dict[str, float] = {}  # by voter, since when it has been disconnected
        self._polled_s = 0.0
        self._noted: Latest | None = None
        self._note_s = 0.0  # after a failure, when to write the file again
        self._log: ReplicatedLog | None = None
        self._claimed = ExitStack()
        self._started = threading.Event()
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="sheepdog-raft", daemon=True)
        self._applied: Callable[[Applied], None] = lambda _: None

    def start(self, applied: Callable[[Applied], None] | None = None) -> None:
        """Starts the server. Blocks for about a second at most. ``applied`` is called in the server's thread.

        :raises ConfigError: the directory or the address cannot be used.
        :raises ClusterUnavailable: the disk cannot be written at the moment.
        """
        if applied is not None:
            self._applied = applied
        directory = self._options.directory
        if self._options.votes and directory is not None:
            check_access(Path(directory, name) for name in ("journal", "snapshot", "voters", LATEST))
        claim(self._options, self._claimed)
        self._thread.start()
        self._started.wait()
        if isinstance(self._failure, JournalDamaged):
            raise ConfigError(
                f"{self._failure}. This voter can start again with an empty log: rm -rf {directory}/journal "
                f"{directory}/snapshot ; then start all voters. If most of them have lost their logs, finish with "
                "'dog cluster restore-quorum'. The log holds no data of volumes"
            ) from self._failure
        if isinstance(self._failure, OSError):  # usually a full disk, which is temporary
            raise ClusterUnavailable(f"cannot write to {directory}: {self._failure.strerror}") from self._failure
        if self._failure is not None:
            raise ConfigError(
                f"cannot start the raft server {self._options.self_address} in {directory}: {self._failure}; "
                "is another sheep of this host that voter?"
            ) from self._failure

    def _run(self) -> None:
        with contextlib.closing(self._claimed):
            try:
                if self._options.votes and self._options.directory is not None:
                    self.complete = is_complete(Path(self._options.directory))
                self._log = ReplicatedLog(self._options, self._applied)
            except Exception as error:
                # ``start`` is waiting, and must report whatever the library raises.
                self._failure = error
                return
            finally:
                self._started.set()
            if self._log.abstains:
                logger.warning(
                    "the raft log in %s has lost entries; this voter waits until the others have elected a leader. If "
                    "most voters have lost their logs, run 'dog cluster restore-quorum'",
                    self._options.directory,
                )
            while not self._stopping and self._log.failure is None:
                self._step(self._log)
            if self._log.failure is not None:
                logger.error("raft server %s stops: %s", self._log.address, self._log.failure)
            with contextlib.suppress(Exception):
                if self._log.failure is None and self._log.stored():
                    self._note(self._log)
                    self._log.tell_followers()
            with contextlib.suppress(Exception):
                self._log.destroy()

    def _step(self, log: ReplicatedLog) -> None:
        if not log.stored():
            time.sleep(TICK_S)
            return
        self._note(log)
        self._note_connections(log)
        try:
            log.doTick(TICK_S)
        except Exception:
            # The library also continues after its own errors, and stopping the server would be worse.
            logger.exception("raft server %s", log.address)
        if log.misplaced and (log.votes or self._options.directory is not None):
            try:
                self._log = self._successor(log)
            except Exception as error:  # as above; the session times out, and the next one reports the cause
                log.failure = f"it cannot change its role: {error}"

    def _note(self, log: ReplicatedLog) -> None:
        """Records how far the log of a voter is durable."""
        if not log.votes or log.abstains:
            return
        assert self._options.directory is not None and log.address is not None, "a voter has both"
        committed, known = log.lists.at(log.raftCommitIndex), log.lists.known
        latest = Latest(known if known is not None and known.index > committed.index else committed, log.end)
        if latest != self._noted and time.monotonic() >= self._note_s:
            # The first write is durable, because a voter without the file counts as one that has lost its log. So
            # is each new list: with a former one and without its log, the founder would take itself for the only voter.
            is_new = self._noted is None or self._noted.voters != latest.voters
            if latest.write(self._options.directory, log.address, flush=is_new):
                self._noted = latest
            else:
                self._note_s = time.monotonic() + RETRY_S

    def _note_connections(self, log: ReplicatedLog) -> None:
        if (now_s := time.monotonic()) - self._polled_s >= POLL_S:
            cut_off = (node.id for node in log.otherNodes if not log.isNodeConnected(node))
            self._polled_s, self._unconnected_s = now_s, {one: self._unconnected_s.get(one, now_s) for one in cut_off}

    def _successor(self, log: ReplicatedLog) -> ReplicatedLog:
        """Replaces a follower with a voter, or a voter with a follower, that continues the same log."""
        address, voters, votes = log.address, log.voters.addresses, not log.votes
        assert address is not None, "a server without an address is no voter and cannot become one"
        role = "is now a voter" if votes else "is no longer a voter"
        logger.info("%s %s; the raft voters are %s", address, role, ", ".join(voters))
        options = self._options.among(voters, address, votes=votes)
        log.destroy()  # releases its port
        with ExitStack() as claimed:
            claim(options, claimed)
            successor = ReplicatedLog(options, self._applied, *log.hand_over(address if votes else None))
            self._claimed.close()
            self._claimed.push(claimed.pop_all())
        self._options = options
        return successor

    @property
    def mark(self) -> tuple[int, bytes]:
        """Position and digest of the last entry that was applied. Callable from any thread."""
        return self._log.mark if self._log is not None else (0, b"")

    @property
    def voters(self) -> Voters:
        """The voters according to this copy of the log. Callable from any thread."""
        return self._log.voters if self._log is not None else Voters(0, self._options.voters)

    @property
    def epochs(self) -> Epochs:
        """The epoch records as of the last applied entry. Callable from any thread."""
        return self._log.epochs if self._log is not None else {}

    @property
    def trouble(self) -> str | None:
        """The disk error that has paused the server, if any."""
        return self._log.trouble if self._log is not None else None

    def put(self, entry: bytes, done: Callable[[bool, bool], None]) -> None:
        """Submits the entry. ``done(applied, member)`` is called in the server's thread, or possibly never.

        If ``applied`` is False, the entry may in most cases still be applied later.

        :raises ClusterUnavailable: the server does not run.
        """
        if self._log is None or self._stopping:
            raise ClusterUnavailable("the raft server is not running")
        self._log.put(entry, callback=lambda member, reason: done(reason == FAIL_REASON.SUCCESS, bool(member)))
        self._log.wake()

    def propose(self, voters: tuple[str, ...], instead_of: Voters) -> None:
        """Asks the leader to change to these voters. It refuses until the previous list is committed."""
        self.put(voters_entry(voters, instead_of), lambda *_: None)

    def status(self) -> dict[str, Any]:  # Any: as the contract
        """Leader and size of the log; momentary values, taken from another thread."""
        log = self._log
        if log is None:
            return {}
        leader = log.leader
        cut_off = sorted(one for one, at_s in self._unconnected_s.items() if self._polled_s - at_s > UNCONNECTED_S)
        return {
            "voters": ",".join(log.voters.addresses),
            "role": "voter" if log.votes else "follower",
            "answers_at": log.address,
            "leader": leader.id if leader is not None else None,
            "quorum": bool(log.hasQuorum),
            "applied": int(log.raftLastApplied),
            "log": len(log.entries),
            **({"unconnected": ",".join(cut_off)} if cut_off else {}),
        }

    def request_stop(self) -> None:
        """Asks the thread to stop, without waiting for it."""
        self._stopping = True

    def stop(self) -> None:
        """Stops the thread, if it was started. A thread that hangs is abandoned after ``JOIN_S``."""
        self._stopping = True
        if self._thread.ident is not None:
            self._thread.join(JOIN_S)
