"""Sessions on Corosync: the asynchronous part, with its timers.

``history`` has the agreement protocol, and ``ring`` the connection to the Corosync daemon.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import anyio
import anyio.abc

from sheepdog.api import (
    ClusterUnavailable,
    ConfigError,
    GroupMember,
    GroupState,
    Node,
    RecordDamaged,
    ServiceDriver,
    ServiceSession,
)
from sheepdog_cluster_corosync.history import BEATS, LATE, History
from sheepdog_cluster_corosync.options import CorosyncOptions
from sheepdog_cluster_corosync.ring import Closed, Down, Formed, Heard, Libraries, Members, Quorum, Ring, Tidings, Up

logger = logging.getLogger(__name__)

SESSION_S_MIN = 2.0
STALLS = 2.0  # the default session time, in multiples of the time that Corosync needs to exclude a dead host
SESSION_S = 16.0  # the result with Corosync's defaults, used until the daemon has reported its timeouts
GATHERING_S = 0.1  # between ticks while there is no view
PENDING_MAX = 256  # records that not all members have yet; further appends wait
UNREAD_MAX = 10_000  # records that wait for the caller of events()


class Wire(Protocol):
    """What a session needs of :class:`Ring`."""

    def send(self, data: bytes) -> None: ...

    def close(self) -> None: ...


type Connect = Callable[[CorosyncOptions, Callable[[Tidings], None]], Wire]
"""Joins the group, and passes its events to the callback."""


def connect(options: CorosyncOptions, tell: Callable[[Tidings], None]) -> Wire:
    """Joins the group through the Corosync daemon of this host.

    :raises ConfigError: Corosync's libraries are not installed.
    """
    try:
        libraries = Libraries.load()
    except OSError as error:
        raise ConfigError(f"corosync is not installed here ({error}); try: apt-get install corosync") from error
    return Ring(libraries, options.name, options.namespace, tell)


class CorosyncDriver(ServiceDriver):
    """Connects a node to the cluster that is one process group of Corosync."""

    name = "corosync"

    def __init__(self, options: CorosyncOptions, connect: Connect = connect) -> None:
        super().__init__()
        self.options = options
        self.connect = connect
        self.open: set[bytes] = set()
        """The sessions that have not left the group yet, which they cannot do while the daemon hangs."""
        self.detection_s = (options.session_s or SESSION_S) * (LATE + 1 / STALLS) + 0.5

    def session(self, me: Node) -> CorosyncSession:
        return CorosyncSession(self, me)


class CorosyncSession(ServiceSession):
    """The session of one member."""

    def __init__(self, driver: CorosyncDriver, me: Node) -> None:
        options = driver.options
        super().__init__(me, f"corosync group {options.group!r}", options.session_s or SESSION_S, driver.ended)
        self._options = options
        self._connect = driver.connect
        self._open = driver.open
        self._wire: Wire | None = None
        self._closed_wire = anyio.Event()
        self._history = History(self.id, self.session_s, self._say, time.monotonic)
        self._node = 0
        self._stall_s = 0.0
        self._down: Down | None = Down("corosync does not answer")

    # -- joining and leaving ------------------------------------------------------------------------------------

    @property
    def detection_s(self) -> float:
        return self._stall_s + self.session_s * (LATE + 1 / BEATS) + 0.5

    async def begin(self, tasks: anyio.abc.TaskGroup, greeting: bytes) -> None:
        with anyio.move_on_after(self._options.connect_timeout_s) as scope:
            while self._open:  # at most one thread may wait for a daemon that hangs
                await anyio.sleep(GATHERING_S)
            self._wire = self._connect(self._options, self._tell)
            self._open.add(self.id)
            tasks.start_soon(self._watch)
            tasks.start_soon(self._follow)
            await self._enter(greeting)
        if scope.cancelled_caught:
            raise ClusterUnavailable(f"{self.service}: {self._trouble()}")

    async def _enter(self, greeting: bytes) -> None:
        """Joins the cluster.

        :raises ConfigError: another session has this node's identity, or an operator must fix the configuration.
        """
        history = self._history
        asked_s = time.monotonic()
        while not self.joined:
            await self._until(lambda: history.view is not None)
            try:
                former = history.expected().named(self.me)
            except RecordDamaged as error:
                self._despair(error)
                continue
            if former is not None and former.session != self.id:
                if former.session not in self._ended:
                    raise ConfigError(f"{self.me.id.text} is in use by another live sheep of {self.service}")
                await self._until(partial(self._viewed, history.view))
                continue
            record = GroupState.join_record(GroupMember(self.id, self.me, (int(self.session_s * 1000),)), greeting)
            self._refused = False
            resets, asked_s = history.resets, time.monotonic()
            await self.append(record)
            await self._until(partial(self._judged, resets))
        self.contact(asked_s)  # all members have answered since

    def _judged(self, resets: int) -> bool:
        """Whether this session's join has taken effect, or never will."""
        return self.joined or self._refused or self._history.resets != resets

    def _viewed(self, view: bytes | None) -> bool:
        """Whether that view has ended."""
        return self._history.view != view

    def _trouble(self) -> str:
        """The reason why this session has not joined yet."""
        if self._down is not None:
            return self._down.reason
        if not self._history.quorate:
            return "corosync has no quorum; start it on more hosts (corosync-quorumtool lists the present ones)"
        if self._history.absent:
            return f"members are missing and may come back: {', '.join(self._history.absent)}"
        return "the members are waiting for a missing one; they continue without it when its session expires"

    async def say_goodbye(self) -> None:
        """Nothing to do: Corosync tells the others that our process left the group."""

    async def disconnect(self) -> None:
        if self._wire is not None:
            self._wire.close()
            await self._closed_wire.wait()

    # -- the order ----------------------------------------------------------------------------------------------

    async def append(self, record: bytes) -> None:
        history = self._history
        while True:
            await self._until(lambda: history.view is not None and history.pending < PENDING_MAX)
            view, number = history.view, history.offer(record)
            await self._until(partial(self._placed, number, view))
            if history.accepted >= number:
                return

    def _placed(self, number: int, view: bytes | None) -> bool:
        """Whether the record with that number is in the history, or its view has ended."""
        return self._history.accepted >= number or self._viewed(view)

    async def _until(self, holds: Callable[[], object]) -> None:
        """Waits until ``holds()`` is true.

        :raises SessionLost: the session was lost first.
        :raises ConfigError: the session has not joined, and an operator must fix the configuration.
        """
        while True:
            self.check_lost()
            if not self.joined:
                if self._history.foreign:
                    raise ConfigError(
                        f"the messages in {self.service} were not written by this driver; name another group: -c "
                        "corosync:GROUP"
                    )
                if self._down is not None and self._down.hopeless:
                    raise ConfigError(self._down.reason)
            if holds():
                return
            await self._changed.wait()

    def _say(self, data: bytes) -> None:
        assert self._wire is not None, "nobody can have asked us"
        self._wire.send(data)

    def _tell(self, tidings: Tidings) -> None:
        """Passes an event to the event loop. Runs on the thread of the ``Ring``."""
        if isinstance(tidings, Closed):
            self._open.discard(self.id)
        self.mailbox.post(partial(self._learn, tidings))

    def _learn(self, tidings: Tidings) -> None:
        """Handles an event from Corosync. Runs on the event loop, in delivery order."""
        if isinstance(tidings, Closed):
            self._closed_wire.set()
            return
        self._expire()
        if self.lost is not None:
            return
        history = self._history
        try:
            match tidings:
                case Up(node, stall_s):
                    self._node, self._stall_s, self._down = node, stall_s, None
                    if not self.joined:
                        self.session_s = self._options.session_s or max(SESSION_S_MIN, STALLS * stall_s)
                        history.session_s = self.session_s
                    history.connect()
                case Down(reason):
                    if self.joined and self._down is None:
                        logger.warning("%s: %s", self.service, reason)
                    self._down = tidings
                    history.disconnect()
                case Members():
                    history.change(tidings)
                case Formed():
                    history.form(tidings)
                case Quorum():
                    history.vote(tidings)
                case Heard(process, data):
                    history.hear(process, data)
        except RecordDamaged as error:
            self._despair(error)
        self._refresh()

    def _refresh(self) -> None:
        """Updates the session from the state of the history, and wakes the waiting tasks."""
        history = self._history
        self.state = history.state
        if history.proved_s is not None:
            self.contact(history.proved_s)
        if history.lost is not None:
            self.lose(history.lost)
        if history.unread > UNREAD_MAX:
            self.lose("too far behind")
        self.notify()

    async def _follow(self) -> None:
        """Processes the records that have taken effect, until the session is lost."""
        while self.lost is None:
            record = self._history.next()
            if record is None:
                await self._changed.wait()
                continue
            try:
                await self.take(record)
            except RecordDamaged as error:
                self._despair(error)

    def _despair(self, error: RecordDamaged) -> None:
        """Ends the session because of an invalid record."""
        logger.error("%s cannot be followed: %s", self.service, error)
        self.lose(str(error))

    # -- heartbeats ---------------------------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Sends this member's heartbeats, and checks those of the others."""
        while self.lost is None:
            pause_s = self.session_s / BEATS
            if self._history.view is None:
                pause_s = min(pause_s, GATHERING_S)
            await anyio.sleep(pause_s)
            self._expire()
            if self.lost is None:
                try:
                    self._history.tick()
                except RecordDamaged as error:
                    self._despair(error)
                self._refresh()

    def _expire(self) -> None:
        """Ends the session once the other members may have declared it dead."""
        if self.joined and time.monotonic() - self._contact_s > self.session_s:
            self.lose(f"no contact with a quorum of {self.service} for {self.session_s:.1f} s")

    async def status(self) -> dict[str, Any]:
        history = self._history
        return {
            "group": self._options.group,
            "node": self._node,
            "state": "alive" if self.alive() else f"lost: {self.lost}" if self.lost else "no contact",
            "quorum": "yes" if history.quorate else "no",
            "waits for": ", ".join(history.absent) if history.view is None and history.absent else "nobody",
            "timeout": self.session_s,
            "members": len(self.state.members),
            "applied": history.applied,
        }
