"""Sessions on ZooKeeper.

The total order is ``ROOT/queue``: persistent sequential znodes, one record each (see ``sheepdog.api.GroupState``). The
live members are in ``ROOT/member``: ephemeral znodes that are named by identity, which also makes identities unique.
When a member znode disappears, the oldest live member appends a leave record. The next oldest do so after a delay, in
case it hangs. ``ROOT/state`` is a snapshot of the membership. Earlier entries are removed once all members have read
them.

A joining node can safely load a snapshot, because it first creates its member znode, without a position. A member that
writes a newer snapshot after that sees the znode, and removes nothing.

Kazoo's threads only post to the mailbox, and every wait is on the event loop. Kazoo keeps its session alive while the
event loop is blocked, and only learns of an expiry when it reaches a server again. So ``alive`` does not rely on kazoo.
It uses a deadline that only advances with heartbeats that the ensemble has certainly received, see ``beat``.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import anyio
import anyio.abc
import anyio.to_thread
import cbor2
from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import (
    AuthFailedError,
    BadVersionError,
    ConnectionClosedError,
    ConnectionLoss,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    OperationTimeoutError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.protocol.states import KeeperState
from kazoo.security import CREATOR_ALL_ACL

from sheepdog.api import (
    ClusterUnavailable,
    ConfigError,
    GroupMember,
    GroupState,
    Joined,
    Node,
    RecordDamaged,
    ServiceDriver,
    ServiceSession,
    SessionLost,
)
from sheepdog_cluster_zk.library import adjust_connection
from sheepdog_cluster_zk.options import ZookeeperOptions
from sheepdog_cluster_zk.pulse import Pulse
from sheepdog_cluster_zk.tls import handshake_failure, tls_context

logger = logging.getLogger(__name__)

ATTEMPT = 0.25  # of the session time, for one attempt to connect to one server
ATTEMPT_S_MIN = 1.0  # a busy server needs a moment
FETCH_BATCH = 32  # requests in flight while reading the queue
RANK_DELAY_S = 0.3  # each younger member waits this much longer to report a death
BEATS = 8  # heartbeats per session time
BEATS_UNTOLD = 2  # the latest heartbeats, which the leader may not know of yet; see beat()
GUARD_INTERVAL_S = 5.0  # between periodic checks of the member znodes
RETRY_DELAY_S = 0.05
DELETE_BATCH = 100


class ZookeeperDriver(ServiceDriver):
    """Connects a node to the cluster below one path of an ensemble."""

    name = "zookeeper"
    expels = True

    def __init__(self, options: ZookeeperOptions) -> None:
        super().__init__()
        self.options = options
        self.detection_s = detection_s(options.timeout_s)

    def session(self, me: Node) -> ZookeeperSession:
        return ZookeeperSession(self.options, me, self.ended)


def detection_s(session_s: float) -> float:
    """An ensemble drops sessions at its tick, which is at most half of the least session time it grants."""
    return 1.5 * session_s + 1.0


class ZookeeperSession(ServiceSession):
    """The session of one member. It has a single ZooKeeper session, and ends with it."""

    def __init__(self, options: ZookeeperOptions, me: Node, ended: set[bytes]) -> None:
        super().__init__(me, f"zookeeper {options.hosts}", options.timeout_s, ended)
        self._options = options
        self._session_id = 0
        self._over = False  # set by kazoo's thread: the ensemble dropped the session
        self._connected = anyio.Event()
        self._queue_dirty = anyio.Event()
        self._members_dirty = anyio.Event()
        self._position = 0  # number of the next queue entry to read
        self._state_at = 0  # position of the snapshot in ROOT/state, as far as we know
        self._client = KazooClient(
            hosts=options.hosts,
            timeout=options.timeout_s,
            connection_retry={"max_tries": -1, "delay": 0.05, "max_delay": 1.0},
            auth_data=[("digest", options.auth)] if options.auth else None,
            default_acl=CREATOR_ALL_ACL if options.auth else None,  # the server knows its own kind of digest
            use_ssl=options.tls,
            ca=options.ca,
            certfile=options.cert,
            keyfile=options.key,
            verify_certs=options.verify,
            check_hostname=options.verify,
        )
        self._member_root = f"{options.root}/member"
        self._member_path = f"{self._member_root}/{member_name(me)}"
        self._queue_path = f"{options.root}/queue"
        self._state_path = f"{options.root}/state"

    # -- kazoo --------------------------------------------------------------------------------------------------

    async def _call(self, start: Callable[[], Any]) -> Any:  # Any: kazoo is not typed
        """The result of an asynchronous kazoo call. After a cancellation the call continues."""
        result = start()
        done = anyio.Event()
        result.rawlink(lambda _: self.mailbox.post(done.set))
        await done.wait()
        return result.get(block=False)

    async def _insist(self, start: Callable[..., Any], *args: Any, **options: Any) -> Any:  # Any: kazoo is not typed
        """Calls ``start`` with the arguments as ``_call`` does, repeated while the connection is down.

        :raises SessionLost: the session is over.
        :raises ConfigError: the ensemble refuses us.
        """
        while True:
            self.check_lost()
            try:
                return await self._call(partial(start, *args, **options))
            except ConnectionLoss, OperationTimeoutError, SessionMovedError:
                await anyio.sleep(RETRY_DELAY_S)
            except (SessionExpiredError, ConnectionClosedError) as error:
                self.lose("the zookeeper session expired")
                raise SessionLost(self.lost) from error
            except (NoAuthError, AuthFailedError) as error:
                raise ConfigError(
                    f"zookeeper {self._options.hosts} denies access to {self._options.root}; check auth="
                ) from error

    def _listen(self, state: str) -> None:
        """Runs in kazoo's thread."""
        if state == KazooState.LOST:
            self._over = True  # alive() must know before the event loop handles the post
            self.mailbox.post(self._lost_session)
        elif state == KazooState.CONNECTED:
            self.mailbox.post(self._connected.set)

    def _lost_session(self) -> None:
        self._connected.set()
        self.lose("the zookeeper session expired")

    def _queue_changed(self, _: object) -> None:
        """Runs in kazoo's thread, also when the connection breaks; then the watch is gone and must be set again."""
        self.mailbox.post(lambda: self._queue_dirty.set())

    def _members_changed(self, _: object) -> None:
        """Runs in kazoo's thread."""
        self.mailbox.post(lambda: self._members_dirty.set())

    def _granted(self, session_s: float) -> None:
        """Runs in kazoo's thread."""
        self.session_s = session_s

    # -- joining and leaving ------------------------------------------------------------------------------------

    @property
    def detection_s(self) -> float:
        return detection_s(self.session_s)

    async def begin(self, tasks: anyio.abc.TaskGroup, greeting: bytes) -> None:
        await self._open()
        tasks.start_soon(self.follow)
        with anyio.move_on_after(self._options.connect_timeout_s) as scope:
            await self.enter(greeting)
        if scope.cancelled_caught:
            raise ClusterUnavailable(f"{self.service} does not answer")
        tasks.start_soon(self.beat)
        tasks.start_soon(Pulse(lambda: self.session_s, self._loop_hangs).run)
        tasks.start_soon(self.guard)

    async def _open(self) -> None:
        """Connects, claims this node's identity, and loads the snapshot from which to follow the queue."""
        context = tls_context(self._options)  # first, because a bad file would silently end kazoo's thread
        self._client.add_listener(self._listen)
        adjust_connection(self._client, self._granted, lambda: max(ATTEMPT_S_MIN, self.session_s * ATTEMPT))
        self._client.start_async()
        with anyio.move_on_after(self._options.connect_timeout_s):
            await self._connected.wait()
            if not self._over:
                self._session_id = self._client.client_id[0]
                for path in (self._queue_path, self._member_root):
                    with contextlib.suppress(NodeExistsError):
                        await self._insist(self._client.create_async, path, makepath=True)
                await self._claim_identity()
                await self._load()
                return
        if self._client.client_state == KeeperState.AUTH_FAILED:
            raise ConfigError(f"zookeeper {self._options.hosts} does not accept auth=")
        reason = await anyio.to_thread.run_sync(handshake_failure, self._options, context) if context else ""
        raise ClusterUnavailable(
            f"failed to connect to zk server {self._options.hosts} after {self._options.connect_timeout_s:.0f} seconds"
            f"{reason}"
        )

    async def _claim_identity(self) -> None:
        """Creates the ephemeral znode of this node's identity.

        :raises ConfigError: another session has it.
        """
        asked_s = time.monotonic()
        data = cbor2.dumps([1, self.id, -1])
        while True:
            try:
                await self._insist(self._client.create_async, self._member_path, data, ephemeral=True)
                break
            except NodeExistsError:
                pass
            try:
                content, stat = await self._insist(self._client.get_async, self._member_path)
                if stat.ephemeralOwner == self._session_id:
                    break  # our own create, whose answer was lost
                if _member_fields(content)[0] not in self._ended:
                    raise ConfigError(
                        f"Previous zookeeper session exist, shoot myself. Please wait for {self.session_s:.0f} "
                        f"seconds to join me again. ({self.me.id.text} is in use below {self._options.root})"
                    )
                await self._insist(self._client.delete_async, self._member_path, stat.version)
            except NoNodeError, BadVersionError:
                pass
        self.contact(asked_s)

    async def _load(self) -> None:
        """Loads the state from ``ROOT/state``."""
        self.state = GroupState()
        self._position = 0
        with contextlib.suppress(NoNodeError):
            content, _ = await self._insist(self._client.get_async, self._state_path)
            try:
                self.state, self._position = GroupState.from_snapshot(content)
            except RecordDamaged as error:
                raise ConfigError(
                    f"znode {self._state_path} was not written by this driver ({error}); name another path"
                ) from error
        self._state_at = self._position

    async def say_goodbye(self) -> None:
        with contextlib.suppress(KazooException):
            await super().say_goodbye()

    async def report_death(self, member: GroupMember) -> None:
        with contextlib.suppress(KazooException, ConfigError):  # the end of its zookeeper session is still noticed
            # The znode would keep the next process with this address out until the old session expires.
            path = f"{self._member_root}/{member_name(member.node)}"
            content, stat = await self._insist(self._client.get_async, path)
            if _member_fields(content)[0] == member.session:
                await self._insist(self._client.delete_async, path, stat.version)
            await super().report_death(member)

    def _loop_hangs(self) -> None:
        """Runs in a thread of its own."""
        logger.error("the event loop was blocked for %.1f s: ending the zookeeper session", self.session_s)
        self._over = True
        self._stop()

    async def disconnect(self) -> None:
        await anyio.to_thread.run_sync(self._stop, abandon_on_cancel=True)

    def _stop(self) -> None:
        self._client.stop()
        with contextlib.suppress(Exception):  # kazoo raises a bare Exception if its thread is still connecting
            self._client.close()

    # -- the log ------------------------------------------------------------------------------------------------

    async def append(self, record: bytes) -> None:
        await self._insist(self._client.create_async, f"{self._queue_path}/", record, sequence=True)

    async def follow(self) -> None:
        """Processes the entries of the queue in order, until the session is lost."""
        try:
            while True:
                self._queue_dirty = anyio.Event()
                names = await self._insist(self._client.get_children_async, self._queue_path, watch=self._queue_changed)
                new = sorted(name for name in names if int(name) >= self._position)
                for begin in range(0, len(new), FETCH_BATCH):
                    await self._read(new[begin : begin + FETCH_BATCH])
                if not new:
                    if self._is_oldest() and self._position - self._state_at >= self._options.collect_interval:
                        await self._collect()
                    await self._queue_dirty.wait()
        except SessionLost:
            pass
        except (RecordDamaged, KazooException, ConfigError) as error:
            logger.error("zookeeper queue %s cannot be followed: %r", self._queue_path, error)
            self.lose(str(error) or type(error).__name__)

    async def _read(self, names: list[str]) -> None:
        """Fetches these entries in parallel, and processes them in order."""
        results = [self._client.get_async(f"{self._queue_path}/{name}") for name in names]
        for name, result in zip(names, results, strict=True):
            try:
                content = await self._content(f"{self._queue_path}/{name}", result)
            except NoNodeError:
                self.lose("too far behind: the next entry was removed")
                self.check_lost()
            event = await self.take(content)
            self._position = int(name) + 1
            if isinstance(event, Joined):
                self._members_dirty.set()  # the new member may have died before its join was read

    async def _content(self, path: str, result: Any) -> bytes:  # Any: kazoo is not typed
        try:
            content, _ = await self._call(lambda: result)
        except ConnectionLoss, OperationTimeoutError, SessionExpiredError, ConnectionClosedError:
            content, _ = await self._insist(self._client.get_async, path)
        return bytes(content)

    # -- heartbeats ---------------------------------------------------------------------------------------------

    def alive(self) -> bool:
        return not self._over and super().alive()

    async def beat(self) -> None:
        """Writes our position to our member znode, several times per session time.

        A server that has lost its leader keeps answering locally for tickTime x syncLimit, while the leader expires its
        clients. A write, however, is only answered once the leader and a majority have it. That write does not itself
        extend the session: the servers report their active clients to the leader every half tick. A session lasts at
        least two ticks, so the write proves that the leader knows of our heartbeat from a quarter of the session time
        earlier.
        """
        interval_s = self.session_s / BEATS
        heard_s = deque([self._contact_s], maxlen=BEATS_UNTOLD + 1)
        while self.lost is None:
            asked_s = time.monotonic()
            answered = False
            try:
                with anyio.move_on_after(2 * interval_s):
                    data = cbor2.dumps([1, self.id, self._position])
                    stat = await self._call(partial(self._client.set_async, self._member_path, data))
                    if stat.ephemeralOwner != self._session_id:
                        raise NoNodeError
                    answered = True
            except NoNodeError:
                self.lose("this node's member znode is gone")
            except SessionExpiredError, ConnectionClosedError, AuthFailedError:
                self.lose("the zookeeper session expired")
            except KazooException as error:
                logger.debug("zookeeper heartbeat: %r", error)
            if answered:
                heard_s.append(asked_s)
                self.contact(heard_s[0])
            else:
                self.give_up()
            await anyio.sleep(max(0.0, interval_s - (time.monotonic() - asked_s)))

    async def guard(self) -> None:
        """Reports dead members. The oldest live member does so at once, and the others after a delay."""
        missing_since_s: dict[bytes, float] = {}
        try:
            while True:
                self._members_dirty = anyio.Event()
                members = list(self.state.members.values())  # before the list of znodes, which is then at least as new
                present = set(
                    await self._insist(self._client.get_children_async, self._member_root, watch=self._members_changed)
                )
                living = [member for member in members if member_name(member.node) in present]
                dead = [member for member in members if member_name(member.node) not in present]
                rank = next((i for i, member in enumerate(living) if member.session == self.id), len(living))
                now_s = time.monotonic()
                missing_since_s = {m.session: missing_since_s.get(m.session, now_s) for m in dead}
                for member in dead:
                    if now_s - missing_since_s[member.session] >= rank * RANK_DELAY_S:
                        logger.info("%s is dead: its zookeeper session is gone", member.node.id.text)
                        await self.append(GroupState.leave_record(member.session))
                        missing_since_s[member.session] = time.monotonic() + 1.0  # no repeat while it is in flight
                with anyio.move_on_after(RANK_DELAY_S / 3 if dead else GUARD_INTERVAL_S):
                    await self._members_dirty.wait()
        except SessionLost:
            pass
        except (KazooException, ConfigError) as error:
            logger.error("zookeeper members of %s cannot be watched: %r", self._options.root, error)
            self.lose(str(error) or type(error).__name__)

    # -- removing entries that all members have read ------------------------------------------------------------

    def _is_oldest(self) -> bool:
        return next(iter(self.state.members), None) == self.id

    async def _collect(self) -> None:
        """Stores a snapshot at this position, and removes the earlier queue entries that every member has read."""
        position = self._position
        record = self.state.snapshot_record(self.id, position)
        try:
            try:
                content, stat = await self._insist(self._client.get_async, self._state_path)
                if GroupState.from_snapshot(content)[1] < position:
                    # The version check protects the snapshot of another member that considers itself the oldest.
                    await self._insist(self._client.set_async, self._state_path, record, stat.version)
            except NoNodeError:
                await self._insist(self._client.create_async, self._state_path, record)
            self._state_at = position
            # List the members after writing the snapshot, so that a joining node that is not listed loads it.
            needed = position
            for name in await self._insist(self._client.get_children_async, self._member_root):
                with contextlib.suppress(NoNodeError):
                    content, _ = await self._insist(self._client.get_async, f"{self._member_root}/{name}")
                    if name != member_name(self.me):
                        needed = min(needed, _member_fields(content)[1])
            names = await self._insist(self._client.get_children_async, self._queue_path)
            old = sorted(name for name in names if int(name) < needed)
            for begin in range(0, len(old), DELETE_BATCH):
                transaction = self._client.transaction()
                for name in old[begin : begin + DELETE_BATCH]:
                    transaction.delete(f"{self._queue_path}/{name}")
                await self._insist(_commit_once, transaction)
        except (NodeExistsError, BadVersionError, NoNodeError) as error:
            logger.debug("another node is cleaning up the queue: %r", error)

    async def status(self) -> dict[str, Any]:
        return {
            "servers": self._options.hosts,
            "path": self._options.root,
            "state": "alive" if self.alive() else f"lost: {self.lost}" if self.lost else "no contact",
            "session": f"{self._session_id:x}",
            "timeout_ms": round(self.session_s * 1000),
            "members": len(self.state.members),
            "position": self._position,
        }


def _commit_once(transaction: Any) -> Any:  # Any: kazoo is not typed
    """A transaction object can be committed once; after a lost connection the rest is left to the next collection."""
    if transaction.committed:
        raise NoNodeError
    return transaction.commit_async()


def member_name(node: Node) -> str:
    """How an identity is named below ``ROOT/member``."""
    family = "IPv6" if ":" in node.id.host else "IPv4"
    return f"{family} ip:{node.id.host} port:{node.id.port}"


def _member_fields(content: bytes) -> tuple[bytes, int]:
    """The session and position in a member znode. A foreign znode has an unknown session and no position."""
    try:
        _, session, position = cbor2.loads(content)
        return bytes(session), int(position)
    except cbor2.CBORDecodeError, TypeError, ValueError:
        return b"", -1
