"""The part of a cluster session that does not depend on the coordination service.

It has a bounded queue of events, sends one broadcast at a time, tracks the deadline up to which the session is
certainly valid, and passes calls from a library's threads to the event loop.

A driver derives from :class:`GroupSession`, appends records to its log in ``append``, and passes the records that it
reads to ``take``, in order. A driver whose log is kept by an external service derives from :class:`ServiceDriver` and
:class:`ServiceSession`. Those implement joining and leaving, and extend the deadline with each answer of the service.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import time
from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import anyio.abc
import anyio.lowlevel

from sheepdog.contracts.cluster import PAYLOAD_BYTES_MAX, ClusterDriver, ClusterSession, Event, Joined, Left
from sheepdog.errors import ClusterError, ClusterUnavailable, ConfigError, PayloadTooLarge, SessionLost
from sheepdog.model.node import Node, NodeId
from sheepdog.toolkit.group.log import GroupMember, GroupState

logger = logging.getLogger(__name__)

EVENTS_MAX = 256  # the most events that wait for the consumer
MARGIN = 0.8  # after this fraction of the session timeout without an answer, ``alive`` returns False
GIVE_UP = 2.0  # after this many session timeouts without an answer, the session ends, whatever the service says
GOODBYE_S = 2.0  # the time limit for announcing a leave; the other members also detect it by themselves


def check_size(payload: bytes, kind: str) -> None:
    """Checks the size of a payload. ``kind`` is ``broadcast`` or ``greeting``.

    :raises PayloadTooLarge: it exceeds ``PAYLOAD_BYTES_MAX``.
    """
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(f"a {kind} of {len(payload)} bytes; {PAYLOAD_BYTES_MAX} are allowed")


class EventStream(AsyncIterator[Event]):
    """Iterates over the results of ``next_event``, which must lose no event when it is cancelled.

    Unlike a generator, it stays usable after a cancelled ``anext``.
    """

    def __init__(self, next_event: Callable[[], Awaitable[Event]]) -> None:
        self._next_event = next_event

    async def __anext__(self) -> Event:
        await anyio.lowlevel.checkpoint()
        return await self._next_event()


class Mailbox:
    """Passes calls from a library's threads to the event loop.

    ``post`` never blocks or fails, whatever the state of the loop, so a callback cannot hang the library's thread. One
    task of the session must be in ``run``.
    """

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._closed = False

    def post(self, call: Callable[[], object]) -> None:
        """Schedules ``call()`` on the loop. Calls run in the order of posting. Safe in any thread."""
        self._calls.append(call)
        try:
            self._writer.send(b"\0")
        except OSError:
            pass  # if it is full, the loop is already awake; if it is closed, the session has ended

    async def run(self) -> None:
        """Runs the posted calls until ``close``. It is shielded from cancellation, since leaving needs responses.

        Start it with ``start_soon``: a cancelled ``start`` would wait for the shielded task under asyncio.
        """
        with anyio.CancelScope(shield=True):
            while True:
                while self._calls:
                    self._calls.popleft()()
                if self._closed:
                    break
                await anyio.wait_readable(self._reader)
                with contextlib.suppress(BlockingIOError):
                    while self._reader.recv(4096):
                        pass
        self._reader.close()
        self._writer.close()

    def close(self) -> None:
        """Drops all calls that are posted from now on, and makes ``run`` return soon."""
        self.post(self._close)

    def _close(self) -> None:
        self._closed = True


class GroupSession(ClusterSession):
    """A session on a totally ordered log of :class:`GroupState` records."""

    def __init__(self, me: Node) -> None:
        self.me = me
        self.id = os.urandom(16)
        self.state = GroupState()
        self.lost: str | None = None
        self.deadline_s = 0.0
        """Until this monotonic time, no member can have declared this node dead. The driver extends it."""
        self._joined = False
        self._refused = False
        self._events: deque[Event] = deque()
        self._changed = anyio.Event()
        self._sending = anyio.Lock()
        self._number = 0

    # -- for the driver -----------------------------------------------------------------------------------------

    @abstractmethod
    async def append(self, record: bytes) -> None:
        """Appends the record to the log, at least once.

        After a cancellation or an error, the record may still appear later. After ``ClusterUnavailable`` it never does.

        :raises SessionLost: this node is no longer a member.
        :raises ClusterUnavailable: the record was not appended.
        """

    async def take(self, record: bytes) -> Event | None:
        """Applies the next record of the log. Waits while the consumer of ``events`` is too far behind.

        :returns: the resulting event, even one from before this node joined.
        :raises RecordDamaged: the record is malformed.
        """
        event = self.state.apply(record)
        mine = self.state.session == self.id
        if not self._joined:
            if mine and isinstance(event, Joined):
                self._joined = True
            else:
                if mine and self.id not in self.state.members:
                    self._refused = True
                    self.notify()
                return event
        if event is None:
            return None
        if mine and isinstance(event, Left):
            self.lose("the other members declared this node dead")
            return event
        while len(self._events) >= EVENTS_MAX and self.lost is None:
            await self._changed.wait()
        self._events.append(event)
        self.notify()
        return event

    async def enter(self, greeting: bytes, notes: tuple[int, ...] = ()) -> None:
        """Makes this node a member. Another task must call ``take`` meanwhile.

        The driver must have checked that no live session has this node's identity. A member that still has it is
        treated as dead.
        """
        while True:
            self._refused = False
            await self.append(GroupState.join_record(GroupMember(self.id, self.me, notes), greeting))
            await self._verdict()
            if self._joined:
                return
            former = self.state.named(self.me)
            if former is not None:
                await self.append(GroupState.leave_record(former.session))

    async def _verdict(self) -> None:
        """Waits until this node's join record has been read from the log, and was accepted or ignored."""
        while not (self._joined or self._refused):
            self.check_lost()
            await self._changed.wait()

    @property
    def joined(self) -> bool:
        """Whether this node's ``Joined`` has been read from the log."""
        return self._joined

    def notify(self) -> None:
        """Wakes all tasks that wait on this session."""
        self._changed.set()
        self._changed = anyio.Event()

    def lose(self, reason: str) -> None:
        """Ends the session. The first reason is the one that is reported."""
        if self.lost is None:
            self.lost = reason
            self.notify()

    def check_lost(self) -> None:
        """Checks that the session is still valid.

        :raises SessionLost: it has ended.
        """
        if self.lost is not None:
            raise SessionLost(f"session of {self.me.id.text}: {self.lost}")

    # -- the contract -------------------------------------------------------------------------------------------

    def alive(self) -> bool:
        return self.lost is None and time.monotonic() < self.deadline_s

    def events(self) -> AsyncIterator[Event]:
        return EventStream(self.next_event)

    async def broadcast(self, payload: bytes) -> None:
        check_size(payload, "broadcast")
        async with self._sending:  # numbers must reach the log in order
            self.check_lost()
            self._number += 1
            await self.append(GroupState.send_record(self.id, self._number, bytes(payload)))

    async def update(self, node: Node) -> None:
        assert node.id == self.me.id, f"{node.id.text} is not {self.me.id.text}"
        async with self._sending:
            self.check_lost()
            self._number += 1
            await self.append(GroupState.update_record(self.id, self._number, node))

    async def expel(self, node: NodeId, is_dead: Callable[[], Awaitable[bool]]) -> None:
        member = next((member for member in self.state.members.values() if member.node.id == node), None)
        if member is not None and await is_dead() and member.session in self.state.members:
            logger.info("%s is dead: its process has exited", node.text)
            await self.report_death(member)

    async def report_death(self, member: GroupMember) -> None:
        """Announces the ``Left`` of that session to all members. Raises as ``append`` does."""
        await self.append(GroupState.leave_record(member.session))

    async def next_event(self) -> Event:
        """Waits for the next event.

        :raises SessionLost: the session has ended, even if earlier events are still queued.
        """
        while True:
            self.check_lost()
            if self._events:
                event = self._events.popleft()
                if len(self._events) == EVENTS_MAX - 1:
                    self.notify()
                return event
            await self._changed.wait()


class ServiceSession(GroupSession):
    """A session whose log is kept by an external service, reached through a threaded client library.

    :param service: the name and address of the service, for messages.
    :param session_s: the session timeout. Correct it if the service grants another one.
    :param ended: sessions of this process that have ended, although the service may not know yet.
    """

    disconnect_limit_s = 2.0
    """The time limit for ``disconnect``. The library's threads need milliseconds, but may wait on a hung service."""

    def __init__(self, me: Node, service: str, session_s: float, ended: set[bytes]) -> None:
        super().__init__(me)
        self.mailbox = Mailbox()
        self.service = service
        self.session_s = session_s
        self._ended = ended
        self._contact_s = time.monotonic()
        self._closed = False

    @property
    @abstractmethod
    def detection_s(self) -> float:
        """As ``ClusterDriver.detection_s``, for the session time that was granted."""

    @abstractmethod
    async def begin(self, tasks: anyio.abc.TaskGroup, greeting: bytes) -> None:
        """Joins the cluster, and starts the session's background work in ``tasks``. Takes a bounded time.

        :raises ConfigError: as ``join``.
        :raises ClusterUnavailable: as ``join``.
        :raises SessionLost: the session ended at once.
        """

    async def say_goodbye(self) -> None:
        """Announces this node's ``Left``. Called once, while the node is a member."""
        await self.append(GroupState.leave_record(self.id))

    @abstractmethod
    async def disconnect(self) -> None:
        """Closes whatever ``begin`` opened, even if it failed."""

    async def aclose(self) -> None:
        """Leaves the cluster and closes everything. Takes a bounded time."""
        if self._closed:
            return
        self._closed = True
        self.deadline_s = 0.0  # the others may see this node's leave first
        with anyio.move_on_after(GOODBYE_S, shield=True):
            if self.lost is None and self.joined:
                with contextlib.suppress(ClusterError, ConfigError):
                    await self.say_goodbye()
        self.lose("the session was left")
        self._ended.add(self.id)
        with anyio.move_on_after(self.disconnect_limit_s, shield=True) as scope:
            await self.disconnect()
        if scope.cancelled_caught:
            logger.info("the connection to %s does not close; abandoning it", self.service)

    def contact(self, asked_s: float) -> None:
        """Records the response to a request sent at ``asked_s``. The session is valid for one timeout from then."""
        self._contact_s = max(self._contact_s, asked_s)
        if not self._closed:
            self.deadline_s = self._contact_s + self.session_s * MARGIN

    def give_up(self) -> None:
        """Ends the session if the service has been silent for too long. Call it periodically."""
        if time.monotonic() - self._contact_s > GIVE_UP * self.session_s:
            self.lose(f"no answer from {self.service} for {GIVE_UP * self.session_s:.1f} s")


class ServiceDriver(ClusterDriver):
    """A driver that joins with the sessions that ``session`` returns."""

    def __init__(self) -> None:
        self.ended: set[bytes] = set()

    @abstractmethod
    def session(self, me: Node) -> ServiceSession:
        """Returns a session that has not opened anything yet. Pass it this driver's ``ended``."""

    @asynccontextmanager
    async def join(self, me: Node, greeting: bytes) -> AsyncIterator[ClusterSession]:
        check_size(greeting, "greeting")
        session = self.session(me)
        failure: Exception | None = None
        async with anyio.create_task_group() as tasks:
            try:
                tasks.start_soon(session.mailbox.run)
                try:
                    await session.begin(tasks, greeting)
                except SessionLost as error:
                    raise ClusterUnavailable(f"{session.service}: {error}") from error
                self.detection_s = session.detection_s
                yield session
            except Exception as error:
                failure = error  # raise it outside the task group, so that it is not wrapped in a group
            finally:
                try:
                    await session.aclose()
                finally:  # else the group would wait for the mailbox for ever
                    session.mailbox.close()
                    tasks.cancel_scope.cancel()
        if failure is not None:
            raise failure
