"""Controllers: their properties, admin commands and asynchronous events.

A controller is created by the Connect command of an admin queue, and ends with that queue. It belongs to the subsystem
of one volume, or to the discovery subsystem (``discovery``).
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from uuid import UUID

import anyio

from sheepdog.api import SheepdogError
from sheepdog_frontend_nvme import structures
from sheepdog_frontend_nvme.namespace import Namespace
from sheepdog_frontend_nvme.protocol import (
    ALL_NAMESPACES,
    NAMESPACE_ID,
    QUEUE_ENTRIES_MAX,
    TRANSFER_BYTES_MAX,
    VERSION,
    Admin,
    Command,
    Refusal,
    Status,
)
from sheepdog_frontend_nvme.queues import Queue
from sheepdog_frontend_nvme.structures import (
    ANA_NOTICES,
    DISCOVERY_LOG,
    DISCOVERY_NOTICES,
    IDENTIFY_BYTES,
    NAMESPACE_NOTICES,
)
from sheepdog_frontend_nvme.target import Target

logger = logging.getLogger(__name__)

KEEP_ALIVE_GRACE_S = 5.0  # no guarantee depends on the timer, so a busy host gets more time than it asked for
CONFIRM_S = 15.0

# Properties, and the bits of the configuration and the status.
_CAPABILITIES, _VERSION, _CONFIGURATION, _STATUS = 0x00, 0x08, 0x14, 0x1C
_ENABLE, _SHUT_DOWN = 1, 0b11 << 14
_READY, _SHUTDOWN_COMPLETE = 1, 0b10 << 2
_CAPABLE = (QUEUE_ENTRIES_MAX - 1) | 1 << 16 | 30 << 24 | 1 << 37  # contiguous queues, ready in 15 s, NVM commands

# Features. Those of arbitration, power, temperature, error recovery and atomicity are mandatory, and mean nothing here.
_WRITE_CACHE, _QUEUES, _EVENTS, _KEEP_ALIVE = 0x06, 0x07, 0x0B, 0x0F
_INERT_FEATURES = (0x01, 0x02, 0x04, 0x05, 0x0A)

_ERROR_LOG, _HEALTH_LOG, _FIRMWARE_LOG, _CHANGED_LOG, _ANA_LOG = 0x01, 0x02, 0x03, 0x04, 0x0C
_FIXED_LOGS = {_ERROR_LOG: bytes(64), _HEALTH_LOG: structures.health_log(), _FIRMWARE_LOG: structures.firmware_log()}
_NOTICES = {  # their results
    NAMESPACE_NOTICES: _CHANGED_LOG << 16 | 0x0002,
    ANA_NOTICES: _ANA_LOG << 16 | 0x0302,
    DISCOVERY_NOTICES: DISCOVERY_LOG << 16 | 0xF002,
}


class Controller(ABC):
    """What both kinds of controllers do."""

    volume: UUID | None = None
    transfer_max = TRANSFER_BYTES_MAX  # as announced; 0 for no limit

    def __init__(self, target: Target, admin: Queue, number: int, nqn: str, host_id: bytes, keep_alive_ms: int) -> None:
        """:param nqn: of the host."""
        self._target = target
        self._admin = admin
        self.id = number
        self.nqn = nqn
        self.host_id = host_id
        self.user = f"nvme {nqn} from {admin.channel.remote}"
        self._configuration = 0
        self._status = 0
        self._features = {_EVENTS: 0, _KEEP_ALIVE: keep_alive_ms}
        self._silent_s = 0.0
        self._event_request: int | None = None  # the id of the outstanding command
        self._notices: dict[int, None] = {}  # that wait for an event request
        self._commands: dict[int, Callable[[Command], None]] = {
            Admin.GET_LOG_PAGE: self._get_log_page,
            Admin.IDENTIFY: self._identify,
            Admin.SET_FEATURES: self._set_features,
            Admin.GET_FEATURES: self._get_features,
            Admin.ASYNCHRONOUS_EVENT: self._request_event,
            Admin.KEEP_ALIVE: lambda command: admin.complete(command.cid),
            Admin.ABORT: lambda command: admin.complete(command.cid, result=1),  # the command was not aborted
        }

    def end(self, reason: str) -> None:
        """Closes all queues. The host repeats its outstanding commands on another path, and connects again."""
        logger.info("%s is disconnected: %s", self.user, reason)
        self._admin.close()

    def disable(self) -> None:
        """Resets the controller. It is also called when the admin queue has ended."""
        self._status = 0
        self._event_request = None

    def tick(self, seconds: float) -> None:
        """Time has passed. It is counted in ticks, so that a pause of this node does not count against the host."""
        self._silent_s += seconds
        limit_s = self._features[_KEEP_ALIVE] / 1000
        if limit_s and self._silent_s > limit_s + KEEP_ALIVE_GRACE_S:
            self.end("its keep-alive timer has expired")

    # ---- properties

    def get_property(self, command: Command) -> None:
        """The fabrics command Property Get."""
        values = {
            _CAPABILITIES: _CAPABLE,
            _VERSION: VERSION,
            _CONFIGURATION: self._configuration,
            _STATUS: self._status,
        }
        if command.dword11 not in values or command.dword10 & 7 != (command.dword11 == _CAPABILITIES):
            raise Refusal(Status.INVALID_FIELD)
        self._admin.complete(command.cid, result=values[command.dword11])

    def set_property(self, command: Command) -> None:
        """The fabrics command Property Set."""
        if command.dword11 != _CONFIGURATION or command.dword10 & 7:
            raise Refusal(Status.INVALID_FIELD)
        before, self._configuration = self._configuration, command.dword12
        if self._configuration & _SHUT_DOWN:
            self._shut_down(command)
        elif self._configuration & _ENABLE and not before & _ENABLE:
            self._enable(command)
        else:
            if not self._configuration & _ENABLE:
                self.disable()
            self._admin.complete(command.cid)

    def _enable(self, command: Command) -> None:
        self._status = _READY
        self._admin.complete(command.cid)

    def _shut_down(self, command: Command) -> None:
        self._status |= _SHUTDOWN_COMPLETE
        self._admin.complete(command.cid)

    # ---- admin commands

    def execute(self, command: Command) -> None:
        """Executes an admin command, or raises ``Refusal``."""
        self._silent_s = 0.0
        if not self._status & _READY:
            raise Refusal(Status.SEQUENCE_ERROR)
        if command.opcode not in self._commands:
            raise Refusal(Status.INVALID_OPCODE)
        self._commands[command.opcode](command)

    def _identify(self, command: Command) -> None:
        if command.dword10 & 0xFF != 0x01:
            raise Refusal(Status.INVALID_FIELD)
        self._admin.complete_with(command, structures.controller(self.volume, self.id, self.transfer_max))

    def _get_log_page(self, command: Command) -> None:
        length = 4 * ((command.dwords10 >> 16 & 0xFFFFFFFF) + 1)
        offset = command.dword13 << 32 | command.dword12
        if 0 < self.transfer_max < length or offset % 4:
            raise Refusal(Status.INVALID_FIELD)
        self._send_log(command, command.dword10 & 0xFF, offset, length)

    @abstractmethod
    def _send_log(self, command: Command, page: int, offset: int, length: int) -> None:
        """Completes Get Log Page."""

    def _get_features(self, command: Command) -> None:
        value = self._features.get(command.dword10 & 0xFF)
        if value is None:
            raise Refusal(Status.INVALID_FIELD)
        self._admin.complete(command.cid, result=value)

    def _set_features(self, command: Command) -> None:
        feature = command.dword10 & 0xFF
        if feature not in self._features:
            raise Refusal(Status.INVALID_FIELD)
        if command.dword10 >> 31:
            raise Refusal(Status.FEATURE_NOT_SAVEABLE)
        if feature == _WRITE_CACHE and command.dword11 != self._features[feature]:
            raise Refusal(Status.FEATURE_NOT_CHANGEABLE)
        if feature != _QUEUES:  # a host gets all queues, whatever it asks for
            self._features[feature] = command.dword11
        self._admin.complete(command.cid, result=self._features[feature] if feature == _QUEUES else 0)

    def _request_event(self, command: Command) -> None:
        if self._event_request is not None:
            raise Refusal(Status.TOO_MANY_EVENT_REQUESTS)
        self._event_request = command.cid
        self._event_requested()

    def _event_requested(self) -> None:
        self._send_notice()

    def _notify(self, notice: int) -> None:
        if self._features[_EVENTS] & notice:
            self._notices[notice] = None
            self._send_notice()

    def _send_notice(self) -> None:
        if self._notices and self._event_request is not None:
            notice = next(iter(self._notices))
            del self._notices[notice]
            cid, self._event_request = self._event_request, None
            self._admin.complete(cid, result=_NOTICES[notice])


class VolumeController(Controller):
    """One host's path to one volume."""

    volume: UUID

    def __init__(
        self, target: Target, admin: Queue, number: int, nqn: str, host_id: bytes, keep_alive_ms: int, volume: UUID
    ) -> None:
        super().__init__(target, admin, number, nqn, host_id, keep_alive_ms)
        self.volume = volume
        self._features |= dict.fromkeys(_INERT_FEATURES, 0)
        self._features |= {_WRITE_CACHE: 1, _QUEUES: (target.options.queues - 1) * 0x10001}
        self._namespace: Namespace | None = None
        self._opening = False
        self._queues: dict[int, Queue] = {}
        self._blocks = 0  # as the host was told
        self._resized = False  # since the host read the log
        self._path_changes = 1
        self._confirmed: anyio.Event | None = None

    # ---- life

    def _enable(self, command: Command) -> None:
        if self._opening or not self._target.paths.serving:
            self.end("it cannot be enabled now")
            return
        self._opening = True
        self._namespace = Namespace(self._target, self.volume, self)
        self._target.spawn(partial(self._open, self._namespace, command))

    async def _open(self, namespace: Namespace, command: Command) -> None:
        try:
            await namespace.open()
        except SheepdogError as error:
            logger.warning("%s cannot open its volume: %s", self.user, error)
            self._stop_io()
        self._opening = False
        if namespace is self._namespace:
            self._blocks = namespace.blocks
            super()._enable(command)
        else:
            self._admin.complete(command.cid, Status.INTERNAL_ERROR)

    def _shut_down(self, command: Command) -> None:
        self._stop_io()
        super()._shut_down(command)

    def disable(self) -> None:
        self._stop_io()
        super().disable()

    def _stop_io(self) -> None:
        namespace, self._namespace = self._namespace, None
        queues, self._queues = self._queues, {}
        if namespace is not None:
            namespace.close()
        for queue in queues.values():
            queue.close()
        if self._confirmed is not None:
            self._confirmed.set()

    def tick(self, seconds: float) -> None:
        super().tick(seconds)
        if self._namespace is not None and not self._opening and self._namespace.measure() != self._blocks:
            self._blocks, self._resized = self._namespace.blocks, True
            self._notify(NAMESPACE_NOTICES)

    def accepts_queue(self, number: int) -> bool:
        """Whether an I/O queue with this id can be connected now."""
        ready = self._namespace is not None and not self._opening
        return ready and number <= self._target.options.queues and number not in self._queues

    def add_queue(self, queue: Queue) -> Namespace:
        """Returns the namespace that executes the commands of an accepted queue."""
        assert self._namespace is not None, "the queue was accepted"
        self._queues[queue.id] = queue
        return self._namespace

    def queue_ended(self, queue: Queue) -> None:
        """All I/O ends with any I/O queue. The admin queue stays, because hosts shut a controller down after that."""
        if self._queues.get(queue.id) is queue:
            self._stop_io()

    # ---- events, and what the namespace asks for

    def is_there(self) -> bool:
        return self._admin.channel.is_there()

    async def is_preferred(self) -> bool:
        channel = self._admin.channel
        return await self._target.paths.prefers(self.volume, self.nqn, channel.remote, channel.local)

    def path_lost(self) -> None:
        self._path_changes += 1
        self._notify(ANA_NOTICES)
        if self._confirmed is not None:
            self._confirmed.set()

    async def confirm(self) -> bool:
        """A host may have one event request outstanding, so it sends the next one only when it has got an event."""
        self._path_changes += 1
        self._notices[ANA_NOTICES] = None  # also if the host has not enabled them
        self._confirmed = confirmed = anyio.Event()
        self._send_notice()
        with anyio.move_on_after(CONFIRM_S):
            await confirmed.wait()
        self._confirmed = None
        return confirmed.is_set()

    def _event_requested(self) -> None:
        if self._confirmed is not None and ANA_NOTICES not in self._notices:
            self._confirmed.set()
        super()._event_requested()

    # ---- descriptions

    def _identify(self, command: Command) -> None:
        kind = command.dword10 & 0xFF
        if kind in (0x00, 0x03) and command.nsid != NAMESPACE_ID:
            raise Refusal(Status.INVALID_NAMESPACE)
        if kind == 0x00:
            blocks = self._blocks if self._namespace is None else self._namespace.measure()
            self._admin.complete_with(command, structures.namespace(self.volume, blocks))
        elif kind == 0x02:
            if command.nsid >= ALL_NAMESPACES - 1:
                raise Refusal(Status.INVALID_NAMESPACE)
            self._admin.complete_with(command, structures.namespace_list(command.nsid))
        elif kind == 0x03:
            self._admin.complete_with(command, structures.namespace_descriptors(self.volume))
        elif kind == 0x06 and not command.dword11 >> 24:
            self._admin.complete_with(command, structures.command_set_limits())
        else:
            super()._identify(command)

    def _send_log(self, command: Command, page: int, offset: int, length: int) -> None:
        if page == _ANA_LOG:
            active = self._namespace is not None and self._namespace.is_active
            log = structures.ana_log(self._path_changes, optimized=active, groups_only=bool(command.dword10 & 0x100))
        elif page == _CHANGED_LOG:
            log = structures.namespace_list() if self._resized else bytes(IDENTIFY_BYTES)
            self._resized = False
        elif page in _FIXED_LOGS:
            log = _FIXED_LOGS[page]
        else:
            raise Refusal(Status.INVALID_LOG_PAGE)
        if offset > len(log):
            raise Refusal(Status.INVALID_FIELD)
        self._admin.complete_with(command, log[offset : offset + length].ljust(length, b"\0"))
