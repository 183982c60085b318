"""The membership of one process in a closed process group of Corosync.

A dedicated thread talks to this host's Corosync daemon, because every library call waits for the daemon, which may
hang. The thread joins the group, and joins again after the daemon has restarted. It reports events in the order in
which Corosync delivers them. That order is the same for all processes of the group, and includes the changes of the
group.

Messages are split into fragments, because Corosync limits their size and its library would block while splitting them.
If the group changes between the fragments of a message, every process drops that message.

This module does not depend on the rest of Sheepdog.
"""

from __future__ import annotations

import ctypes
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ctypes import (
    CFUNCTYPE,
    POINTER,
    Structure,
    byref,
    c_char,
    c_char_p,
    c_int,
    c_size_t,
    c_uint,
    c_uint8,
    c_uint32,
    c_uint64,
)
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

PIECE_BYTES = 64 * 1024
RETRY_S = 0.2  # between attempts to reach the daemon
CONGESTED_S = 0.005  # before sending again when the daemon's queue was full
TURN_MAX = 64  # messages received before the thread sends again, and the reverse
FIRST, LAST = 1, 2  # flags of a fragment

OK, LIBRARY, TRY_AGAIN, ACCESS, EXIST, SECURITY = 1, 2, 6, 11, 14, 100
DISPATCH_ONE_NONBLOCKING = 4
AGREED = 2
TRACK = 3  # the present state, and changes
MODEL_V1 = 1
INITIAL_RING = 1
CLONE_NEWNET = 0x40000000

type Process = tuple[int, int]
"""Node id and process id."""


class Reason(IntEnum):
    """Why a process is not in the group any more."""

    LEFT = 2
    NODE_DOWN = 3
    PROCESS_DOWN = 5


@dataclass(frozen=True, slots=True)
class Up:
    """The process is about to join. Corosync may deliver nothing for ``stall_s`` while it forms a new ring."""

    node: int
    stall_s: float


@dataclass(frozen=True, slots=True)
class Down:
    """The daemon cannot be reached, and undelivered messages are lost. The thread keeps trying to connect.

    :param hopeless: an operator must fix the configuration.
    """

    reason: str
    hopeless: bool = False


@dataclass(frozen=True, slots=True)
class Members:
    """The group is ``processes`` now."""

    processes: frozenset[Process]
    left: tuple[tuple[Process, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Formed:
    """The daemons on ``nodes`` formed a ring, which delivers the following events. Ring numbers grow by 4."""

    number: int
    nodes: frozenset[int]


@dataclass(frozen=True, slots=True)
class Quorum:
    """Whether the ring of that number has the quorum."""

    quorate: bool
    number: int


@dataclass(frozen=True, slots=True)
class Heard:
    """A message from ``process``."""

    process: Process
    data: bytes


@dataclass(frozen=True, slots=True)
class Closed:
    """The last event: this process has left the group."""


type Tidings = Up | Down | Members | Formed | Quorum | Heard | Closed


class _Trouble(Exception):
    """The connection to the daemon has failed."""

    def __init__(self, reason: str, hopeless: bool = False) -> None:
        super().__init__(reason)
        self.hopeless = hopeless


class _Name(Structure):
    _fields_ = (("length", c_uint32), ("value", c_char * 128))


class _Address(Structure):
    _fields_ = (("node", c_uint32), ("pid", c_uint32), ("reason", c_uint32))


class _RingId(Structure):
    _fields_ = (("node", c_uint32), ("number", c_uint64))


class _Vector(Structure):
    _fields_ = (("base", c_char_p), ("length", c_size_t))


_Deliver = CFUNCTYPE(None, c_uint64, POINTER(_Name), c_uint32, c_uint32, ctypes.c_void_p, c_size_t)
_ViewCallback = CFUNCTYPE(
    None,
    *(c_uint64, POINTER(_Name)),
    *(POINTER(_Address), c_size_t, POINTER(_Address), c_size_t, POINTER(_Address), c_size_t),
)
_RingChange = CFUNCTYPE(None, c_uint64, _RingId, c_uint32, POINTER(c_uint32))
_Quorum = CFUNCTYPE(None, c_uint64, c_uint32, c_uint64, c_uint32, POINTER(c_uint32))


class _Model(Structure):
    _fields_ = (
        *(("model", c_int), ("deliver", _Deliver), ("change", _ViewCallback)),
        *(("ring_change", _RingChange), ("flags", c_uint)),
    )


class _QuorumCallbacks(Structure):
    _fields_ = (("notify", _Quorum),)


@dataclass(frozen=True)
class Libraries:
    """The client libraries of Corosync 3."""

    cpg: ctypes.CDLL
    quorum: ctypes.CDLL
    cmap: ctypes.CDLL

    @classmethod
    def load(cls) -> Libraries:
        """:raises OSError: one of them is not installed."""
        return cls(*map(ctypes.CDLL, ("libcpg.so.4", "libquorum.so.5", "libcmap.so.4")))


def pieces(data: bytes) -> Iterator[bytes]:
    """Splits a message into fragments."""
    for start in range(0, max(len(data), 1), PIECE_BYTES):
        end = start + PIECE_BYTES
        yield bytes([FIRST * (start == 0) | LAST * (end >= len(data))]) + data[start:end]


class Ring:
    """Membership of this process in ``group``; Corosync allows it once per process and group.

    :param group: at most 128 bytes.
    :param namespace: file of the network namespace where the daemon is to be found; None: ours.
    :param tell: called on the thread of this object, in order. Must not block.
    """

    def __init__(
        self, libraries: Libraries, group: bytes, namespace: str | None, tell: Callable[[Tidings], None]
    ) -> None:
        self._libraries = libraries
        self._namespace = namespace
        self._name = _Name(len(group), group)
        self._tell = tell
        self._batcher: deque[bytes] = deque()
        self._partial: dict[Process, list[bytes]] = {}
        self._closing = False
        self._woken, self._waker = os.pipe()
        os.set_blocking(self._woken, False)
        os.set_blocking(self._waker, False)
        self._lock = threading.Lock()
        self._ended = False
        threading.Thread(target=self._run, name="corosync", daemon=True).start()

    def send(self, data: bytes) -> None:
        """Multicasts ``data`` after all earlier messages. It is silently lost if the daemon ends first."""
        self._batcher.extend(pieces(data))
        self._wake()

    def close(self) -> None:
        """Starts to leave the group, which cannot finish while the daemon hangs. ``Closed`` reports the end."""
        self._closing = True
        self._wake()

    def _wake(self) -> None:
        with self._lock:
            if not self._ended:
                with suppress(BlockingIOError):
                    os.write(self._waker, b"\0")

    def _sleep(self, descriptors: list[int], seconds: float | None) -> None:
        """Waits for a wake-up, a readable descriptor or the timeout."""
        poll = select.poll()
        for descriptor in (self._woken, *descriptors):
            poll.register(descriptor, select.POLLIN)
        poll.poll(None if seconds is None else seconds * 1000)
        with suppress(BlockingIOError):
            os.read(self._woken, 4096)

    # -- the thread ---------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._closing:
                try:
                    if self._namespace is not None:
                        _enter(self._namespace)
                    with self._connected() as (cpg, quorum):
                        self._serve(cpg, quorum)
                except _Trouble as trouble:
                    self._batcher.clear()
                    self._partial.clear()
                    self._tell(Down(str(trouble), trouble.hopeless))
                    if not self._closing:
                        self._sleep([], RETRY_S)
        finally:
            with self._lock:
                self._ended = True
                os.close(self._woken)
                os.close(self._waker)
            self._tell(Closed())

    @contextmanager
    def _connected(self) -> Iterator[tuple[c_uint64, c_uint64]]:
        """Connects, joins the group, and yields the handles of the group service and the quorum service.

        :raises _Trouble: one of these steps has failed.
        """
        cpg, quorum = self._libraries.cpg, self._libraries.quorum
        group, votes, kind, node = c_uint64(), c_uint64(), c_uint32(), c_uint32()
        model = _Model(
            *(MODEL_V1, _Deliver(self._deliver), _ViewCallback(self._change)),
            *(_RingChange(self._ring_change), INITIAL_RING),
        )
        callbacks = _QuorumCallbacks(_Quorum(self._quorum))  # both must outlive the handles
        with ExitStack() as handles:
            _check(cpg.cpg_model_initialize(byref(group), MODEL_V1, byref(model), None), "reach")
            handles.callback(cpg.cpg_finalize, group)
            _check(quorum.quorum_initialize(byref(votes), byref(callbacks), byref(kind)), "ask for the quorum of")
            handles.callback(quorum.quorum_finalize, votes)
            if not kind.value:
                raise _Trouble(
                    "corosync has no quorum; set 'provider: corosync_votequorum' in the quorum section of "
                    "corosync.conf on every host",
                    hopeless=True,
                )
            _check(cpg.cpg_local_get(group, byref(node)), "ask")
            self._tell(Up(node.value, self._stall_s()))
            _check(quorum.quorum_trackstart(votes, TRACK), "ask for the quorum of")
            _check(cpg.cpg_join(group, byref(self._name)), "join the group of")
            yield group, votes
            if self._closing:
                cpg.cpg_leave(group, byref(self._name))

    def _stall_s(self) -> float:
        """How long nothing is delivered when a host dies: until its silence is noticed, and agreed on.

        :raises _Trouble: Corosync's configuration lets both sides of a partitioned cluster continue.
        """
        cmap, handle = self._libraries.cmap, c_uint64()
        _check(cmap.cmap_initialize(byref(handle)), "ask for the times of")
        try:
            alone = c_uint8()
            if cmap.cmap_get_uint8(handle, b"runtime.votequorum.two_node", byref(alone)) == OK and alone.value:
                raise _Trouble(
                    "corosync is configured with 'two_node: 1', which allows a split brain; remove it, and add a "
                    "third host or a qdevice",
                    hopeless=True,
                )
            total_ms = 0
            for key in (b"runtime.config.totem.token", b"runtime.config.totem.consensus"):
                value = c_uint32()
                _check(cmap.cmap_get_uint32(handle, key, byref(value)), "ask for the times of")
                total_ms += value.value
        finally:
            cmap.cmap_finalize(handle)
        return total_ms / 1000

    def _serve(self, group: c_uint64, votes: c_uint64) -> None:
        cpg, quorum = self._libraries.cpg, self._libraries.quorum
        descriptors = []
        for get, handle in ((cpg.cpg_fd_get, group), (quorum.quorum_fd_get, votes)):
            descriptor = c_int()
            _check(get(handle, byref(descriptor)), "listen to")
            descriptors.append(descriptor.value)
        while True:
            quiet = True
            for dispatch, handle in ((quorum.quorum_dispatch, votes), (cpg.cpg_dispatch, group)):
                for _ in range(TURN_MAX):
                    code = dispatch(handle, DISPATCH_ONE_NONBLOCKING)
                    if code == TRY_AGAIN:
                        break
                    _check(code, "listen to")
                else:
                    quiet = False
            congested = False
            for _ in range(TURN_MAX):
                if not self._batcher or congested:
                    break
                piece = self._batcher[0]
                vector = _Vector(piece, len(piece))
                code = cpg.cpg_mcast_joined(group, AGREED, byref(vector), 1)
                if code == TRY_AGAIN:
                    congested = True
                else:
                    _check(code, "send to")
                    self._batcher.popleft()
            if self._closing and not self._batcher:
                return
            if congested:
                self._sleep(descriptors, CONGESTED_S)
            elif quiet and not self._batcher:
                self._sleep(descriptors, None)

    # -- what the libraries call, while we dispatch ---------------------------------------------------------------

    def _deliver(self, _: int, __: Any, node: int, pid: int, data: int, size: int) -> None:  # Any: a C pointer
        piece = ctypes.string_at(data, size)
        process = (node, pid)
        flags = piece[0] if piece else LAST + FIRST + 1
        if flags > FIRST | LAST:  # not from this driver, as the reader will notice
            self._tell(Heard(process, piece))
            return
        if flags & FIRST:
            self._partial[process] = []
        whole = self._partial.get(process)
        if whole is None:
            return  # the group changed in the middle
        whole.append(piece[1:])
        if flags & LAST:
            del self._partial[process]
            self._tell(Heard(process, b"".join(whole)))

    def _change(self, _: int, __: Any, *lists: Any) -> None:  # Any: C pointers and sizes
        members, count, gone, gone_count = lists[:4]
        self._partial.clear()
        left = tuple(((gone[i].node, gone[i].pid), int(gone[i].reason)) for i in range(gone_count))
        self._tell(Members(frozenset((members[i].node, members[i].pid) for i in range(count)), left))

    def _ring_change(self, _: int, ring: _RingId, count: int, nodes: Any) -> None:  # Any: a C pointer
        self._tell(Formed(int(ring.number), frozenset(nodes[i] for i in range(count))))

    def _quorum(self, _: int, quorate: int, number: int, __: int, ___: Any) -> None:  # Any: a C pointer
        self._tell(Quorum(bool(quorate), number))


def _enter(namespace: str) -> None:
    """Moves this thread into the network namespace.

    :raises _Trouble: that is not permitted, or the namespace does not exist.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    try:
        with open(namespace, "rb") as file:
            if libc.setns(file.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), namespace)
    except OSError as error:
        raise _Trouble(f"cannot enter the network namespace of corosync: {error}", hopeless=True) from error


def _check(code: int, what: str) -> None:
    """:raises _Trouble: ``code`` says that it did not work."""
    if code == OK:
        return
    if code in (ACCESS, SECURITY):
        raise _Trouble(
            f"corosync denies access to user {os.geteuid()}; run sheep as root, or put 'uidgid {{ uid: NAME }}' into "
            "a file in /etc/corosync/uidgid.d and restart corosync",
            hopeless=True,
        )
    if code == EXIST:
        raise _Trouble("this process is in the group already")
    if code == LIBRARY:
        raise _Trouble("corosync is not running on this host; start it: systemctl start corosync")
    raise _Trouble(f"cannot {what} corosync: error {code}")
