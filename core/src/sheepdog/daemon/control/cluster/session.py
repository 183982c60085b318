"""The loop around a session with the cluster driver: join, handle its events in order, and join again when it is lost.

When the session is lost the sheep stops serving at once, before it knows or does anything else. Events are read by one
task and handled by another, so that a handler that waits for a member can look ahead and see whether it has left.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any
from zlib import crc32

import anyio
from anyio.abc import TaskGroup

from sheepdog.contracts.cluster import ClusterDriver, ClusterSession, Delivered, Event, Joined, Left
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.state import SheepState, always
from sheepdog.errors import ClusterUnavailable, ConfigError, JoinRefused, SessionLost
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)

REJOIN_S = 1.0  # between attempts to join again; doubled when sessions are lost one after the other
REJOIN_MAX_S = 30.0
STEADY_S = 60.0  # after a session that lasted so long, the pause is the shortest again
PING_S = 5.0  # how long the answer about the driver waits for a broadcast to come back
RESEND_S = 0.2  # between attempts to broadcast while the coordination service does not answer


class SessionOwner(ABC):
    """Owns the session of one sheep. What the events mean is up to the subclass.

    An error of the handler is not caught: a member that cannot apply the events in order must stop.
    """

    def __init__(self, state: SheepState, driver: ClusterDriver) -> None:
        self.state = state
        self.position = 0  # number of the event in work, or of the last one
        self.done = 0  # number of the last event that is finished
        self._driver = driver
        self._session: ClusterSession | None = None
        self._tasks: TaskGroup | None = None
        self._queue: deque[Event] = deque()
        self._older: list[NodeId] = []  # members that were there before us and have not left, maybe not handled yet
        self._arrived = anyio.Event()
        self._progress = anyio.Event()
        self._pings: dict[bytes, anyio.Event] = {}  # payloads of the pings in flight -> set on delivery
        self._ping_count = 0
        self._refusal: str | None = None
        self._give_up = False  # this session leads nowhere: leave and join again
        self._able: Callable[[], Awaitable[None]] | None = None  # returns when a rejoin can succeed
        self._joining = anyio.CancelScope()  # of the preparations for the next session
        self._rejoins = False
        self._spread = 0.5 + crc32(state.me.id.text.encode()) / 2**32  # spreads the rejoins of sheep that left together

    # ---- of the subclass

    @abstractmethod
    async def _prepare(self, *, again: bool) -> tuple[bytes, list[bytes]]:
        """The greeting for the next join, and messages to broadcast right after it.

        :param again: an earlier session was lost.
        """

    @abstractmethod
    async def _handle(self, event: Event) -> None:
        """Applies the event. Sets ``_refusal`` to end the membership, or ``_give_up`` to rejoin."""

    @abstractmethod
    def _ended(self) -> None:
        """Called when the session has ended. It must wake all tasks that depend on the session."""

    # ---- start and stop

    async def run(self) -> None:
        """Keeps this sheep a member until it is cancelled, and then leaves the cluster cleanly.

        If no server answers, it waits without a limit, because hosts return in any order after a power cut.

        :raises JoinRefused: the members refuse this sheep; the reason is in the log.
        :raises ConfigError: the driver's options are invalid.
        """
        joined = False
        pause = REJOIN_S / 2
        while True:
            while self._able is not None:
                able, self._able = self._able, None
                await able()
            self._rejoins = False
            with anyio.CancelScope() as self._joining:
                greeting, more = await self._prepare(again=joined)
            if self._joining.cancel_called:
                continue
            since: float | None = None
            try:
                async with self._driver.join(self.state.me, greeting) as session:
                    joined = True
                    since = anyio.current_time()
                    if not self._rejoins:
                        await self._serve(session, more)
            except ClusterUnavailable as error:
                logger.warning("cannot join%s yet, waiting: %s", " again" if joined else "", error)
            except SessionLost:
                joined = True
            finally:
                self._session = None
                self.state.alive = always
                self.state.vdis.born.clear()  # it may never hear of volumes created while it is away
                self._older = []
                self._stop_serving()
                self._ended()
                self._tick()
            if since is not None and not self._is_leaving_on_purpose:
                # Every rejoin is work for all members. If hosts are too busy to keep their sessions, rejoining at once
                # would keep them that busy.
                lasted = anyio.current_time() - since
                pause = REJOIN_S if lasted > STEADY_S else min(2 * pause, REJOIN_MAX_S)
            self._give_up = False
            if self._refusal is not None:
                raise JoinRefused(self._refusal)
            if self.state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED):
                return
            if self._rejoins and since is not None:
                continue
            if joined:
                logger.warning("the session with the cluster ended, joining again")
            await anyio.sleep(REJOIN_S if since is None or pause <= REJOIN_S else pause * self._spread)

    def leave(self, reason: str, able: Callable[[], Awaitable[None]]) -> None:
        """Leaves the cluster until ``able()`` returns, because this sheep cannot serve. Returns at once."""
        logger.error("leaving the cluster for now: %s", reason)
        self._able = able
        self._stop_serving()
        if self._tasks is not None:
            self._tasks.cancel_scope.cancel()

    def rejoin(self) -> None:
        """Leaves the cluster and joins again at once, because this sheep's disks have changed. Returns at once."""
        self._rejoins = True
        self._stop_serving()
        self._joining.cancel()
        if self._tasks is not None:
            self._tasks.cancel_scope.cancel()

    @property
    def _is_leaving_on_purpose(self) -> bool:
        return self._able is not None or self._give_up or self._rejoins

    async def _serve(self, session: ClusterSession, more: list[bytes]) -> None:
        self._session = session
        self.state.alive = session.alive
        self.position = self.done = 0
        self._queue.clear()
        async with anyio.create_task_group() as tasks:
            self._tasks = tasks
            tasks.start_soon(self._read, session, tasks.cancel_scope)
            tasks.start_soon(self._process, tasks.cancel_scope)
            if more:
                tasks.start_soon(self._send_all, more)
        self._tasks = None

    async def _read(self, session: ClusterSession, scope: anyio.CancelScope) -> None:
        try:
            async for event in session.events():
                if isinstance(event, Joined) and event.node.id == self.state.me.id:
                    self._older = [node.id for node in event.view if node.id != event.node.id]
                elif isinstance(event, Left) and event.node.id in self._older:
                    self._older.remove(event.node.id)
                elif isinstance(event, Delivered) and event.sender == self.state.me.id:
                    ping = self._pings.get(event.payload)
                    if ping is not None:
                        ping.set()
                self._queue.append(event)
                self._arrived.set()
        except SessionLost as error:
            logger.info("lost the %s", error)
        self._stop_serving()
        scope.cancel()

    def _stop_serving(self) -> None:
        """Stops serving. It is called before anything else is done about a lost session."""
        if self.state.status is ClusterStatus.OK:
            self.state.install(status=ClusterStatus.WAIT)

    async def _process(self, scope: anyio.CancelScope) -> None:
        while self._refusal is None and not self._give_up:
            await self.peek(0)
            event = self._queue.popleft()
            self.position += 1
            await self._handle(event)
            self.done = self.position
            self._tick()
        scope.cancel()

    async def peek(self, index: int) -> Event:
        """Waits for the event that has ``index`` others ahead of it to be handled. Only the handler calls this."""
        while len(self._queue) <= index:
            self._arrived = anyio.Event()
            await self._arrived.wait()
        return self._queue[index]

    @contextmanager
    def not_serving(self) -> Iterator[None]:
        """Requests wait during the block, as they do while the session is in doubt. Only the handler uses this."""
        alive, self.state.alive = self.state.alive, lambda: False
        try:
            yield
        finally:
            self.state.alive = alive

    @property
    def driver_name(self) -> str:
        """See ``ClusterDriver.name``."""
        return self._driver.name

    @property
    def detection_s(self) -> float:
        """See ``ClusterDriver.detection_s``."""
        return self._driver.detection_s

    def _tick(self) -> None:
        progress, self._progress = self._progress, anyio.Event()
        progress.set()

    # ---- sending

    async def broadcast(self, payload: bytes) -> None:
        """As ``ClusterSession.broadcast``; a lost session stops the service at once."""
        session = self._session
        if session is None:
            raise ClusterUnavailable("this sheep is not a member at the moment")
        try:
            await session.broadcast(payload)
        except SessionLost:
            if self._session is session:
                self._stop_serving()
            raise

    async def driver_status(self, monotonic: Callable[[], float]) -> dict[str, Any]:  # Any: CBOR
        """What an operator wants to know about the driver, in words and numbers. Takes at most about ``PING_S``.

        ``driver``, ``detection_s``; ``session`` (``alive``, ``doubtful``: others may have seen us leave, ``none``);
        ``status``: the driver's own words; ``round_trip_s`` of one broadcast, or ``error``: why there is none.
        """
        session = self._session
        status: dict[str, Any] = {"driver": self._driver.name or type(self._driver).__name__}
        status |= {"detection_s": self._driver.detection_s, "session": "none", "status": {}}
        if session is None:
            return {**status, "error": "this sheep is not a member at the moment"}
        status["session"] = "alive" if session.alive() else "doubtful"
        try:
            with anyio.fail_after(PING_S):
                status["status"] = await session.status()
                status["round_trip_s"] = await self._round_trip(monotonic)
        except TimeoutError:
            status["error"] = f"a broadcast was not delivered within {PING_S:.0f} s"
        except (ClusterUnavailable, SessionLost) as error:
            status["error"] = str(error)
        return status

    async def driver_words(self) -> dict[str, Any]:  # Any: CBOR
        """``status`` of ``driver_status``; empty without a session."""
        return {} if self._session is None else await self._session.status()

    async def abstains(self) -> bool:
        """See ``ClusterDriver.abstains``. A server that has a session has caught up."""
        with suppress(ConfigError):
            return self._session is None and await self._driver.abstains(self.state.me)
        return False

    async def own_server(self) -> str | None:
        """See ``Greeting.server``."""
        try:
            return (await self._driver.servers(self.state.me))[1] or ""
        except ConfigError:
            return None

    async def _record_epoch(self, epoch: int) -> None:
        """Returns when the voters have stored that this sheep serves in that epoch. Only the handler calls this."""
        assert self._session is not None, "an epoch begins without a session"
        try:
            await self._session.record_epoch(self.state.ctime, epoch)
        except SessionLost:
            self._stop_serving()
            await anyio.sleep_forever()  # the reader sees it too, and cancels the handler

    def recorded_epochs(self) -> Mapping[str, tuple[int, int]]:
        """As ``ClusterSession.recorded_epochs``; empty without a session."""
        return {} if self._session is None else self._session.recorded_epochs()

    async def voting_during(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Awaits ``wait()`` between two sessions. The members keep the vote of this sheep meanwhile."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._driver.vote, self.state.me)
            await wait()
            tasks.cancel_scope.cancel()

    async def expel(self, node: NodeId, is_dead: Callable[[], Awaitable[bool]]) -> None:
        """As ``ClusterSession.expel``; does nothing without a session."""
        if self._session is not None:
            await self._session.expel(node, is_dead)

    async def oust(self, node: NodeId, is_banned: Callable[[], Awaitable[bool]]) -> None:
        """Ends the session of a node that must not be a member, and then this one, which depends on that node."""
        if self._driver.expels:
            with suppress(ClusterUnavailable, SessionLost):  # the next session meets that node again
                await self.expel(node, is_banned)
            self.rejoin()
        elif self._tasks is not None:
            logger.error("this sheep cannot join while %s runs; stop the sheep on that host", node.text)
            self._give_up = True
            self._tasks.cancel_scope.cancel()

    async def replace_server(self, old: str | None, new: str) -> str:
        """As ``ClusterSession.replace_server``."""
        if self._session is None:
            raise ClusterUnavailable("this sheep is not a member at the moment")
        return await self._session.replace_server(old, new)

    async def _round_trip(self, monotonic: Callable[[], float]) -> float:
        self._ping_count += 1
        payload = messages.message(messages.PING, self._ping_count)
        seen = self._pings[payload] = anyio.Event()
        try:
            started_s = monotonic()
            await self.broadcast(payload)
            await seen.wait()
            return monotonic() - started_s
        finally:
            del self._pings[payload]

    async def _send_all(self, payloads: list[bytes]) -> None:
        for payload in payloads:
            while True:
                try:
                    await self.broadcast(payload)
                    break
                except SessionLost:
                    return  # the reader sees it too
                except ClusterUnavailable as error:
                    logger.warning("a message to the cluster is delayed: %s", error)
                    await anyio.sleep(RESEND_S)

    def send_soon(self, kind: str, **fields: object) -> None:
        """Broadcasts a message of that kind in the background, and retries until the session ends."""
        assert self._tasks is not None, "a message without a session"
        self._tasks.start_soon(self._send_all, [messages.message(kind, 0, **fields)])
