"""Changes of the replicated state, and the cluster-wide lock that keeps several of them together.

A *change* is a named map of fields that every member applies when it is delivered. The sender's ``submit`` returns the
result of its own application. Appliers are deterministic: they see only replicated state and the fields. They refuse a
change with a ``RequestError`` or ``ProtocolError``. Any other exception may have left this member with another state
than the others (``failed_changes``).

The *cluster-wide lock* is a queue of *claims*, which all members keep in the order of delivery. The first claim owns
the lock, until its sheep broadcasts the release or leaves. A change under the lock counts only while its claim is the
first, so no change of a former owner is ever applied. The same holds for its changes of objects (``LOCK_STANDS``),
because its task may still be running, beside the next owner, after the sheep has rejoined.

When this sheep gets the lock, it has applied every earlier change. At that point the caller's permission is checked
again (``toolkit.permits``), and a ``guarded`` command is examined. A change without the lock is checked as it is sent.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TypeAlias

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.data.requests.client import LOCK_STANDS
from sheepdog.errors import ClusterUnavailable, ProtocolError, RequestError, SessionLost
from sheepdog.model.node import NodeId
from sheepdog.toolkit import permits

logger = logging.getLogger(__name__)

CLEANUP_S = 10.0
CLAIMS_MAX = 4096  # waiting here; more are refused at once

Applier: TypeAlias = Callable[[messages.Fields, NodeId], Awaitable[Any]]  # Any: a result of the change's own
Broadcast: TypeAlias = Callable[[bytes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Claim:
    """A place in the queue."""

    owner: NodeId
    token: int


class _Waiter:
    """A local task that waits for the delivery of its own message, or for the lock."""

    __slots__ = ("error", "event", "result")

    def __init__(self) -> None:
        self.event = anyio.Event()
        self.result: Any = None
        self.error: Exception | None = None

    def resolve(self, result: Any, error: Exception | None) -> None:
        self.result, self.error = result, error
        self.event.set()


class ClusterLock:
    """The cluster-wide lock, while this sheep holds it. Made by ``Sequencer.exclusive``."""

    def __init__(self, sequencer: Sequencer, token: int) -> None:
        self._sequencer = sequencer
        self.token = token
        self.finished = False

    async def change(self, name: str, **fields: Any) -> Any:
        """Broadcasts a change and keeps the lock. Returns its result when this sheep has applied it."""
        return await self._sequencer.send(name, fields, claim=self.token, release=False)

    async def finish(self, name: str, **fields: Any) -> Any:
        """As ``change``, and releases the lock with the same broadcast."""
        result = await self._sequencer.send(name, fields, claim=self.token, release=True)
        self.finished = True  # not before: until then a release is needed, and one too many does no harm
        return result


Guard: TypeAlias = Callable[[ClusterLock], Awaitable[None]]
_GUARD: ContextVar[Guard | None] = ContextVar("guard", default=None)


@contextmanager
def guarded(guard: Guard) -> Iterator[None]:
    """Whenever the block takes the lock, it begins with ``await guard(lock)``, which refuses by raising."""
    outer = _GUARD.set(guard)
    try:
        yield
    finally:
        _GUARD.reset(outer)


class Sequencer:
    """The queue of claims, the appliers, and the local tasks that wait for them."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._appliers: dict[str, Applier] = {}
        self.after: dict[str, Callable[[], None]] = {}
        """Is called after each change of that name, also a refused one, before its sender learns the result."""
        self.failed: Callable[[str], Awaitable[None]] | None = None
        """Is called with the name of a change that has failed here. It returns only if this member may continue."""
        self._held: dict[str, tuple[float, str]] = {}  # name -> until when it is not sent, and why
        self._waiters: dict[int, _Waiter] = {}
        self._turns: dict[int, _Waiter] = {}
        self._tokens = itertools.count(1)
        self._sessions_ended = 0
        self._broadcast: Broadcast | None = None
        self.claims: list[Claim] = []

    # ---- set-up

    def register(self, name: str, applier: Applier) -> None:
        """Registers ``await applier(fields, sender)`` for the changes ``name``. The sender gets what it raises."""
        assert name not in self._appliers, f"change {name} has two appliers"
        self._appliers[name] = applier

    def attach(self, broadcast: Broadcast) -> None:
        """Allows changes and claims to be sent, because this sheep is now an admitted member."""
        self._broadcast = broadcast

    def detach(self) -> None:
        """Fails all waiters with ``SessionLost`` and forgets the queue, because the session has ended."""
        self._broadcast = None
        self._sessions_ended += 1
        self.claims = []
        waiters = [*self._waiters.values(), *self._turns.values()]
        self._waiters.clear()
        self._turns.clear()
        for waiter in waiters:
            waiter.resolve(None, SessionLost("the session ended; the operation may or may not have taken effect"))

    def reset(self) -> None:
        """Drops all claims after a format, so that changes under the former lock no longer count."""
        self.claims = []
        turns = list(self._turns.values())
        self._turns.clear()
        for turn in turns:
            turn.resolve(None, ClusterUnavailable("the cluster was formatted in the meantime"))

    def hold_back(self, name: str, duration_s: float, why: str) -> None:
        """Changes of that name are refused with ``ClusterUnavailable`` for so long, and are not sent."""
        self._held[name] = anyio.current_time() + duration_s, why

    def holds_back(self, name: str) -> bool:
        return name in self._held and anyio.current_time() < self._held[name][0]

    # ---- sending

    async def submit(self, name: str, **fields: Any) -> Any:
        """Broadcasts a change, and returns or raises what its applier did on this sheep.

        :raises SessionLost: it may or may not have been applied.
        :raises ClusterUnavailable: nothing was sent.
        :raises PayloadTooLarge: nothing was sent.
        """
        return await self.send(name, fields, claim=0, release=False)

    async def send(self, name: str, fields: messages.Fields, *, claim: int, release: bool) -> Any:
        """As ``submit``, under the lock whose claim has that token (0: without the lock)."""
        assert name in self._appliers, f"nobody applies {name}"
        if self.holds_back(name):
            raise ClusterUnavailable(self._held[name][1])
        if LOCK_STANDS.get() is None:
            permits.confirm()
        token = next(self._tokens)
        payload = messages.message(messages.CHANGE, token, n=name, f=fields, c=claim, r=release)
        waiter = self._waiters[token] = _Waiter()
        try:
            await self._send(payload)
            await waiter.event.wait()
        finally:
            self._waiters.pop(token, None)
        if waiter.error is not None:
            raise waiter.error
        return waiter.result

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[ClusterLock]:
        """Holds the cluster-wide lock for the block, and releases it also after a cancellation or a failure.

        :raises SessionLost: this sheep never got the lock, or has lost it.
        :raises ClusterUnavailable: no claim was made.
        """
        if len(self._turns) >= CLAIMS_MAX:
            raise ClusterUnavailable("too many cluster operations are waiting on this sheep")
        token = next(self._tokens)
        payload = messages.message(messages.CLAIM, token)
        lock = ClusterLock(self, token)
        turn = self._turns[token] = _Waiter()
        sent, sessions = False, self._sessions_ended
        try:
            sent = True  # if it is cancelled during the broadcast, the claim may exist
            try:
                await self._send(payload)
            except ClusterUnavailable:
                sent = False
                raise
            await turn.event.wait()
            if turn.error is not None:
                raise turn.error
            # Tasks that the block starts inherit this, and are free again when the lock is released.
            running = True
            outer = LOCK_STANDS.set(lambda: not running or lock.finished or sessions == self._sessions_ended)
            try:
                permits.confirm()
                if (guard := _GUARD.get()) is not None:
                    await guard(lock)
                yield lock
            finally:
                running = False
                LOCK_STANDS.reset(outer)
        finally:
            self._turns.pop(token, None)
            if sent and not lock.finished and self._broadcast is not None:
                with anyio.move_on_after(CLEANUP_S, shield=True):
                    await self._release(token)

    async def _release(self, token: int) -> None:
        while self._broadcast is not None:
            try:
                await self._send(messages.message(messages.RELEASE, token))
                return
            except SessionLost:
                return  # our Left drops the claim
            except ClusterUnavailable:
                await anyio.sleep(0.1)

    async def _send(self, payload: bytes) -> None:
        broadcast = self._broadcast
        if broadcast is None:
            raise ClusterUnavailable("this sheep is not a member at the moment")
        await broadcast(payload)

    # ---- delivery, on every member in the same order

    async def delivered_change(self, sender: NodeId, token: int, fields: messages.Fields) -> None:
        """Applies a change unless it needs the lock, and the sender does not hold that."""
        claim = Claim(sender, messages.integer(fields, "c"))
        waiter = self._waiters.get(token) if sender == self._me else None
        result: Any = None
        error: Exception | None = None
        if claim.token and (not self.claims or self.claims[0] != claim):
            error = SessionLost("the cluster-wide lock for this change has been released")
        else:
            name = messages.text(fields, "n")
            applier = self._appliers.get(name)
            arguments = fields.get("f")
            if applier is None or not isinstance(arguments, dict):
                logger.warning("unknown change %r from node=%s", name, sender.text)
                error = ProtocolError(f"unknown change {name!r}")
            else:
                try:
                    result = await applier(arguments, sender)
                except (RequestError, ProtocolError) as refusal:
                    error = refusal  # by every member alike
                except Exception as failure:
                    error = failure
                    logger.error("change %s of node=%s failed here", name, sender.text, exc_info=failure)
                    if self.failed is not None:
                        await self.failed(name)
            if (hook := self.after.get(name)) is not None:
                hook()
            if claim.token and messages.integer(fields, "r"):
                self._drop(claim)
        if waiter is not None:
            waiter.resolve(result, error)

    def delivered_claim(self, sender: NodeId, token: int) -> None:
        """Appends the claim to the queue."""
        self.claims.append(Claim(sender, token))
        self._wake_head()

    def delivered_release(self, sender: NodeId, token: int) -> None:
        """Drops the claim, whether it had the lock or was waiting."""
        self._drop(Claim(sender, token))

    def node_left(self, node: NodeId) -> None:
        """Drops the claims of ``node``."""
        self.claims = [claim for claim in self.claims if claim.owner != node]
        self._wake_head()

    def _drop(self, claim: Claim) -> None:
        if claim in self.claims:
            self.claims.remove(claim)
        self._wake_head()

    def _wake_head(self) -> None:
        if self.claims and self.claims[0].owner == self._me:
            turn = self._turns.get(self.claims[0].token)
            if turn is not None and not turn.event.is_set():
                turn.resolve(None, None)

    # ---- state transfer

    def export(self) -> list[Any]:
        """The queue, for a joiner."""
        return [[claim.owner.pack(), claim.token] for claim in self.claims]

    def restore(self, value: Any) -> None:
        """Takes over the queue that another member has exported.

        :raises ProtocolError: it is malformed.
        """
        if not isinstance(value, list):
            raise ProtocolError("the queue of the cluster-wide lock is missing")
        claims = []
        for entry in value:
            if not isinstance(entry, list) or len(entry) != 2 or not isinstance(entry[0], bytes) or len(entry[0]) != 40:
                raise ProtocolError("a claim is malformed")
            claims.append(Claim(NodeId.unpack(entry[0]), int(entry[1])))
        self.claims = claims
