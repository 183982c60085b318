"""Sessions on etcd.

The total order is that of etcd's revisions below one prefix; a watch delivers it. Transactions decide everything:

=====================  ==========================================================================================
``PREFIX/member/ID``   the record of a member, bound to its lease. Its deletion is the ``Left``, so no member
                       has to report a death. Its create revision is the age of the member.
``PREFIX/join/ID``     created together with the former; this is the ``Joined``, with the greeting, which may be large
                       and is not needed later
``PREFIX/number/ID``   number of the member's last broadcast or update; makes a repeated attempt harmless
``PREFIX/log``         the last broadcast or update; each is one revision of this key
=====================  ==========================================================================================

A broadcast is only written if the member key still has our create revision, so no event of a member follows its
``Left``. A joining node reads all members in the transaction that creates its own key, and watches from the next
revision. Nothing accumulates below the prefix, and etcd's compaction removes old revisions. If a broken watch cannot
resume because of a compaction, the session ends, since it may have missed events.

The library blocks, so its calls run on worker threads; its watch thread only posts to the mailbox.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import anyio
import anyio.abc
import anyio.to_thread
import cbor2
import grpc
from etcd3.client import Endpoint
from etcd3.events import DeleteEvent
from etcd3.exceptions import Etcd3Exception, RevisionCompactedError
from etcd3.utils import prefix_range_end, to_bytes

from sheepdog.api import (
    ClusterUnavailable,
    ConfigError,
    GroupMember,
    GroupState,
    Node,
    RecordDamaged,
    ServiceDriver,
    ServiceSession,
    SessionLost,
)
from sheepdog_cluster_etcd.client import Client, WatchRefused
from sheepdog_cluster_etcd.options import EtcdOptions

logger = logging.getLogger(__name__)

EXPIRY_S = 1.5  # at most between the end of a lease and its removal: etcd looks for them twice a second
RETRY_DELAY_S = 0.1
SILENT_BEATS = 3
BOUND_EXTRA_S = 3.0  # etcd looks for expired leases twice a second, and may be slow
ENDPOINT_RETRY_S = 0.3  # the library's default of 300 s would outlast any lease
THREADS_MAX = 6
BACKLOG_MAX = 10_000  # watch responses that wait for the caller of events()
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),  # a watch receives its whole backlog in one message
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 500),
    ("grpc.max_reconnect_backoff_ms", 1000),  # the default of two minutes would outlast any lease
    ("grpc.use_local_subchannel_pool", 1),  # two sessions of one process do not share a connection
]
REFUSED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT)


class Unanswered(Exception):
    """An attempt got no answer, and may be repeated."""


class EtcdDriver(ServiceDriver):
    """Connects a node to the cluster below one prefix in etcd."""

    name = "etcd"
    expels = True

    def __init__(self, options: EtcdOptions) -> None:
        super().__init__()
        self.options = options
        self.detection_s = options.ttl_s + EXPIRY_S

    def session(self, me: Node) -> EtcdSession:
        return EtcdSession(self.options, me, self.ended)


class EtcdSession(ServiceSession):
    """The session of one member. It has a single lease, and ends with it."""

    def __init__(self, options: EtcdOptions, me: Node, ended: set[bytes]) -> None:
        super().__init__(me, f"etcd {options.text}", options.ttl_s, ended)
        self._options = options
        self._client: Any = None  # Any: the library is not typed
        self._logged_out: Any = None  # the client whose token etcd does not know any more
        self._connecting = anyio.Lock()
        self._limiter = anyio.CapacityLimiter(THREADS_MAX)
        self._lease: int | None = None
        self._revision = 0  # at which our member key was created
        self._seen = 0  # revision up to which all events were processed
        self._placed = 0  # value of our number key, as far as we know
        self._taking = False
        self._joining: anyio.CancelScope | None = None  # ends the attempt to join
        self._trouble = ""  # what the last attempt to reach etcd ended with
        self._arrived = anyio.Event()
        self._backlog: deque[Any] = deque()  # responses and errors of the watch; Any: the library is not typed
        self._watch: object = None
        self._watch_id: int | None = None
        self._watching = threading.Lock()
        self._member_key = self._key("member", me)
        self._join_key = self._key("join", me)
        self._number_key = self._key("number", me)
        self._log_key = f"{options.prefix}/log"

    def _key(self, kind: str, node: Node) -> str:
        return f"{self._options.prefix}/{kind}/{node.id.text}"

    # -- the library --------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        """Runs on a worker thread."""
        options = self._options
        credentials = None
        if options.ca:
            try:
                credentials = Client.get_secure_creds(options.ca, options.key, options.cert)
            except OSError as error:
                raise ConfigError(f"cannot read the certificate files for etcd: {error}") from error
        endpoints = [
            Endpoint(
                host,
                port,
                secure=credentials is not None,
                creds=credentials,
                time_retry=ENDPOINT_RETRY_S,
                opts=CHANNEL_OPTIONS,
            )
            for host, port in options.endpoints
        ]
        old, timeout_s = self._client, max(1.0, self.session_s / 3)
        self._client = Client(endpoints, timeout=timeout_s, user=options.user, password=options.password, failover=True)
        if old is not None:
            with self._watching:
                old.close()

    async def _thread(self, work: Callable[[], Any]) -> Any:  # Any: the library is not typed
        """Runs ``work`` on a worker thread. After a cancellation the work continues, and its result is dropped."""
        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._limiter)

    async def _attempt(self, work: Callable[[], Any]) -> Any:  # Any: the library is not typed
        """Like ``_thread``, but logs in again if necessary, because tokens do not survive a restart of etcd.

        :raises Unanswered: etcd does not answer, or only the next attempt will have a new token.
        :raises SessionLost: the session is over.
        :raises ConfigError: etcd refuses us.
        :raises RevisionCompactedError: as the library.
        """
        client = self._client
        try:
            if self._logged_out is not None:
                async with self._connecting:
                    if self._logged_out is self._client:
                        await self._thread(self._connect)
                    self._logged_out = None
            client = self._client
            return await self._thread(work)
        except RevisionCompactedError:
            raise
        except WatchRefused as error:
            if self._options.user is None:
                raise ConfigError(f"etcd {self._options.text} denied access: {error}") from error
            self._logged_out = client
            raise Unanswered from error
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAUTHENTICATED and self._options.user is not None:
                self._logged_out = client
            elif error.code() in REFUSED:
                raise ConfigError(f"etcd {self._options.text} denied access: {error.details()}") from error
            elif error.code() is grpc.StatusCode.NOT_FOUND:
                self.lose("the etcd lease is gone")
                self.check_lost()
            self._note(error)
            raise Unanswered from error
        except (Etcd3Exception, ValueError) as error:  # ValueError: a channel closed by another thread
            self._note(error.__context__ or error)
            raise Unanswered from error

    async def _insist(self, work: Callable[[], Any]) -> Any:  # Any: the library is not typed
        """As ``_attempt``, repeated while etcd does not answer."""
        while True:
            self.check_lost()
            try:
                return await self._attempt(work)
            except Unanswered:
                await anyio.sleep(RETRY_DELAY_S)

    def _note(self, error: BaseException) -> None:
        """Keeps the error's details for the message of a failed join, because the library's exceptions have no text."""
        if isinstance(error, grpc.RpcError) and error.details():
            self._trouble = f": {error.details()}"
        logger.debug("%s: %r", self.service, error)

    def _list(self, prefix: str, **options: Any) -> list[Any]:  # Any: the library is not typed
        """Runs on a worker thread, because the library's generator only sends its request when it is iterated."""
        return list(self._client.get_prefix(prefix, **options))

    def _disconnect(self) -> None:
        """Runs on a worker thread."""
        with self._watching:  # the library's watch thread fails if the channel closes while it starts
            self._client.close()

    async def _transact(self, compare: list[Any], success: list[Any], failure: list[Any]) -> tuple[bool, list[Any]]:
        """Any: the library is not typed."""
        succeeded, answers = await self._insist(
            lambda: self._client.transaction(compare=compare, success=success, failure=failure)
        )
        return bool(succeeded), list(answers)

    # -- joining and leaving ------------------------------------------------------------------------------------

    @property
    def detection_s(self) -> float:
        return self.session_s + EXPIRY_S

    async def begin(self, tasks: anyio.abc.TaskGroup, greeting: bytes) -> None:
        try:
            with anyio.move_on_after(self._options.connect_timeout_s) as self._joining:
                await self._open(greeting)
        except RecordDamaged as error:
            raise ConfigError(
                f"keys below {self._options.prefix} in {self.service} were not written by this driver ({error}); "
                "name another prefix"
            ) from error
        if self._joining.cancelled_caught:
            raise ClusterUnavailable(f"{self.service} does not answer{self._trouble}")
        tasks.start_soon(self.follow)
        tasks.start_soon(self.beat)

    async def _open(self, greeting: bytes) -> None:
        """Joins, and reads the other members as of that revision.

        :raises ConfigError: another session has our identity.
        :raises RecordDamaged: another program uses the prefix.
        """
        await self._insist(self._connect)
        asked_s = time.monotonic()
        lease = await self._insist(lambda: self._client.lease(self._options.ttl_s))
        self._lease, self.session_s = lease.id, lease.ttl
        self.contact(asked_s)
        record = GroupState.join_record(GroupMember(self.id, self.me), b"")
        entry = GroupState.join_record(GroupMember(self.id, self.me), greeting)
        do = self._client.transactions
        members = f"{self._options.prefix}/member/"
        while True:
            succeeded, answers = await self._transact(
                [do.create(self._member_key) == 0],
                [
                    do.put(self._join_key, entry, lease.id),
                    do.put(self._member_key, record, lease.id),
                    do.put(self._number_key, b"0", lease.id),
                    do.get(members, prefix_range_end(to_bytes(members))),
                ],
                [do.get(self._member_key)],
            )
            if succeeded:
                found = answers[-1]
                break
            (value, held), *_ = answers[0] or [(None, None)]
            if held is None:
                continue  # gone in between
            session = _session_of(value)
            if session == self.id:  # our own attempt, whose answer was lost; read the members as of its revision
                found = await self._insist(partial(self._list, members, revision=held.create_revision))
                break
            if session not in self._ended:
                await self._outlast(held)
                continue
            await self._transact(
                [do.create(self._member_key) == held.create_revision], [do.delete(self._member_key)], []
            )
        for value, kv in sorted(found, key=lambda item: item[1].create_revision):
            if kv.key == self._member_key.encode():
                self._revision = self._seen = kv.create_revision
            else:
                self.state.apply(value)
        assert self._revision, "our own key is not among the members"
        await self.take(entry)

    async def _outlast(self, held: Any) -> None:  # Any: the library is not typed
        """Waits until the lease of a dead session with this node's identity expires, which deletes its member key.

        It may be this node's own session from before a crash. The new lease is renewed meanwhile.

        :raises ConfigError: a live sheep keeps renewing that lease.
        """
        started_s = time.monotonic()
        left_s: float | None = None
        renewals = 0
        bound_s = 1.5 * self.session_s + BOUND_EXTRA_S
        logger.info("%s was in use recently; waiting for its lease to expire", self.me.id.text)
        while True:
            asked_s = time.monotonic()
            with contextlib.suppress(Unanswered):
                await self._renew()
            found = await self._insist(lambda: self._client.get_response(self._member_key).kvs)
            if not found or found[0].create_revision != held.create_revision:
                return
            lease = await self._insist(partial(self._client.get_lease_info, found[0].lease))
            # The TTL of a dead session's lease only shrinks, except that a new etcd leader resets every TTL.
            renewals += left_s is not None and left_s < lease.TTL
            bound_s = max(bound_s, 1.5 * lease.grantedTTL + BOUND_EXTRA_S)
            if renewals >= 2 or asked_s - started_s > bound_s:
                raise ConfigError(
                    f"{self.me.id.text} is in use by another live sheep below {self._options.prefix} of etcd "
                    f"{self._options.text}"
                )
            left_s = lease.TTL
            if self._joining is not None:  # etcd answers; this wait has a bound of its own
                self._joining.deadline = anyio.current_time() + self._options.connect_timeout_s
            await anyio.sleep(RETRY_DELAY_S)

    async def say_goodbye(self) -> None:
        """Does nothing, because ``disconnect`` revokes the lease, which deletes this member's keys."""

    async def report_death(self, member: GroupMember) -> None:
        """Deletes the member's key, as the expiry of its lease would."""
        key, do = self._key("member", member.node), self._client.transactions
        with contextlib.suppress(ConfigError):  # the end of its lease is still noticed
            found = await self._insist(lambda: self._client.get_response(key).kvs)
            if found and _session_of(found[0].value) == member.session:
                await self._transact([do.create(key) == found[0].create_revision], [do.delete(key)], [])

    async def disconnect(self) -> None:
        if self._client is not None:
            if self._lease is not None:
                with contextlib.suppress(Etcd3Exception, grpc.RpcError, ValueError):
                    await self._thread(partial(self._client.revoke_lease, self._lease))
            await self._thread(self._disconnect)

    # -- the order ----------------------------------------------------------------------------------------------

    async def append(self, record: bytes) -> None:
        await self._place(record, [])

    async def update(self, node: Node) -> None:
        # Nodes that join later read the member key, so it changes in the same transaction as the event.
        assert node.id == self.me.id, f"{node.id.text} is not {self.me.id.text}"
        async with self._sending:
            self.check_lost()
            self._number += 1
            member = GroupState.join_record(GroupMember(self.id, node), b"")
            put = self._client.transactions.put(self._member_key, member, self._lease)
            await self._place(GroupState.update_record(self.id, self._number, node), [put])

    async def _place(self, record: bytes, more: list[Any]) -> None:  # Any: the library is not typed
        """Writes the record with the number ``self._number``. Calls must not overlap.

        Each attempt requires the number key to have the value that the last successful attempt wrote. So exactly one of
        several attempts succeeds, even if etcd processes an abandoned one late.
        """
        do = self._client.transactions
        number = self._number
        while True:
            succeeded, answers = await self._transact(
                [
                    do.create(self._member_key) == self._revision,
                    do.value(self._number_key) == b"%d" % self._placed,
                ],
                [do.put(self._number_key, b"%d" % number, self._lease), do.put(self._log_key, record), *more],
                [do.get(self._member_key), do.get(self._number_key)],
            )
            if not succeeded:
                members, numbers = answers
                if not members or members[0][1].create_revision != self._revision or not numbers:
                    self.lose("the etcd lease expired")
                    self.check_lost()
                # an attempt whose answer we have not seen: of this call, or of one that was cancelled
                self._placed = int(numbers[0][0])
            if succeeded or self._placed == number:
                self._placed = number
                return

    async def follow(self) -> None:
        """Processes all changes below the prefix in the order of their revisions, until the session is lost."""
        try:
            while True:
                await self._add_watch()
                while await self._next_response():
                    pass
                await anyio.sleep(RETRY_DELAY_S)
        except SessionLost:
            pass
        except RevisionCompactedError:
            self.lose("etcd was compacted while this node's watch was disconnected, so events may have been missed")
        except (RecordDamaged, ConfigError) as error:
            logger.error("etcd keys below %s cannot be followed: %s", self._options.prefix, error)
            self.lose(str(error))

    async def _add_watch(self) -> None:
        self._backlog.clear()
        watch = self._watch = object()
        old_id = self._watch_id

        def start() -> Any:  # Any: the library is not typed
            with self._watching:
                if old_id is not None:
                    self._client.cancel_watch(old_id)
                return self._client.add_watch_prefix_callback(
                    f"{self._options.prefix}/",
                    lambda response: self.mailbox.post(partial(self._arrive, watch, response)),
                    start_revision=self._seen + 1,
                )

        self._watch_id = await self._insist(start)

    def _arrive(self, watch: object, response: Any) -> None:  # Any: the library is not typed
        if watch is self._watch:
            if len(self._backlog) >= BACKLOG_MAX:
                self.lose("too far behind")
            else:
                self._backlog.append(response)
            self._arrived.set()

    async def _next_response(self) -> bool:
        """Processes the next response of the watch. Returns False if the watch broke."""
        while not self._backlog:
            self._arrived = anyio.Event()
            self.check_lost()
            await self._arrived.wait()
        response = self._backlog.popleft()
        if isinstance(response, RevisionCompactedError):
            raise response
        if not hasattr(response, "events"):
            return False  # the library hands over an error, or None, once
        self._taking = True
        for event in response.events:
            if event.mod_revision > self._seen and (record := self._record(event)) is not None:
                await self.take(record)
        self._seen = max([self._seen, *(event.mod_revision for event in response.events)])
        self._taking = False
        return True

    def _record(self, event: Any) -> bytes | None:  # Any: the library is not typed
        """The record for an etcd event, or None if the event has none."""
        key = event.key.decode(errors="replace")
        if isinstance(event, DeleteEvent):
            # A delete event has no value, so the member is found by its key.
            for member in self.state.members.values():
                if self._key("member", member.node) == key:
                    return GroupState.leave_record(member.session)
            return None
        if key == self._log_key or key.startswith(f"{self._options.prefix}/join/"):
            return bytes(event.value)
        return None

    # -- heartbeats ---------------------------------------------------------------------------------------------

    async def beat(self) -> None:
        """Renews the lease, and restarts a watch that delivers nothing although etcd has newer changes."""
        interval_s = self.session_s / 4
        behind = 0
        while self.lost is None:
            asked_s = time.monotonic()
            try:
                with anyio.move_on_after(interval_s * 2):
                    behind = behind + 1 if self._behind(await self._renew()) else 0
                    if behind >= SILENT_BEATS:
                        behind = 0
                        logger.info("the etcd watch of %s is silent; watching again", self._options.prefix)
                        self._arrive(self._watch, None)
            except Unanswered, SessionLost:
                pass
            except ConfigError as error:
                self.lose(str(error))
            self.give_up()
            await anyio.sleep(max(0.0, interval_s - (time.monotonic() - asked_s)))

    async def _renew(self) -> Any:  # Any: the library is not typed
        """Renews the lease, confirms that with etcd's majority, and returns all keys below the prefix.

        A stalled etcd leader that has been replaced still renews leases (before 3.4.31 and 3.5.13). The renewal
        therefore only counts if a quorum read follows it in the same term.

        :raises Unanswered: the renewal or the read got no answer.
        :raises SessionLost: the lease has ended.
        """
        asked_s = time.monotonic()
        answers = await self._attempt(lambda: list(self._client.refresh_lease(self._lease)))
        if answers and answers[0].TTL <= 0:
            self.lose("the etcd lease expired")
            self.check_lost()
        prefix = f"{self._options.prefix}/"
        found = await self._attempt(lambda: self._client.get_prefix_response(prefix, keys_only=True))
        if answers and answers[0].header.raft_term == found.header.raft_term:
            self.contact(asked_s)
        return found.kvs

    def _behind(self, found: Any) -> bool:  # Any: the library is not typed
        """Whether etcd has changes that the watch has not delivered, although no response is waiting."""
        keys = {kv.key.decode(errors="replace"): kv.mod_revision for kv in found}
        present = {key for key in keys if key.startswith(f"{self._options.prefix}/member/")}
        known = {self._key("member", member.node) for member in self.state.members.values()}
        more = present != known or keys.get(self._log_key, 0) > self._seen
        return more and not self._taking and not self._backlog

    async def status(self) -> dict[str, Any]:
        return {
            "endpoints": self._options.text,
            "prefix": self._options.prefix,
            "state": "alive" if self.alive() else f"lost: {self.lost}" if self.lost else "no contact",
            "lease": f"{self._lease or 0:x}",
            "ttl": self.session_s,
            "members": len(self.state.members),
            "revision": self._seen,
        }


def _session_of(value: bytes) -> bytes:
    """The session in a member key's value; empty if this driver did not write it."""
    try:
        return bytes(cbor2.loads(value)[2])
    except cbor2.CBORDecodeError, TypeError, ValueError, IndexError:
        return b""
