"""Admits one connection: executes its Connect command and its authentication, and then routes its commands."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from struct import Struct
from uuid import UUID

from sheepdog.api import Channel, subsystem_nqn
from sheepdog_frontend_nvme.authentication import PROTOCOL, Authentication
from sheepdog_frontend_nvme.controllers import Controller, VolumeController
from sheepdog_frontend_nvme.discovery import DiscoveryController
from sheepdog_frontend_nvme.namespace import Namespace
from sheepdog_frontend_nvme.protocol import (
    ADMIN_DATA_BYTES_MAX,
    ANY_CONTROLLER,
    CONTROLLER_ID_MAX,
    DISCOVERY_NQN,
    FABRICS,
    QUEUE_ENTRIES_MAX,
    Command,
    Entry,
    Fabrics,
    Refusal,
    Status,
)
from sheepdog_frontend_nvme.queues import Queue
from sheepdog_frontend_nvme.target import Target

logger = logging.getLogger(__name__)

_CONNECT_DATA = Struct("<16sH238x256s256s256x")  # host id, controller, subsystem NQN, host NQN
_MUST_AUTHENTICATE = 1 << 17  # in the result of Connect

# The results that name an invalid parameter of Connect: its offset, in the command or in the data.
_QUEUE_ID, _QUEUE_SIZE = 42, 44
_CONTROLLER_ID = 1 << 16 | 16


class Connection:
    """One connection, from its first byte to its end."""

    def __init__(
        self,
        target: Target,
        controllers: dict[int, Controller],
        channel: Channel,
        admitted: Callable[[Connection], None],
        ended: Callable[[Connection], None],
    ) -> None:
        """
        :param controllers: those of the front end, by id. A connection adds and removes the one of its admin queue.
        :param admitted: called when the host has access to a volume, or has asked for a persistent discovery.
        """
        self._target = target
        self._controllers = controllers
        self._admitted = admitted
        self._ended = ended
        self._controller: Controller | None = None
        self._namespace: Namespace | None = None
        self._authentication: Authentication | None = None
        self._is_admitted = False
        self.queue = Queue(channel, self._execute, self._queue_ended, target.batch)

    @property
    def discovers(self) -> bool:
        """Whether it belongs to a discovery controller."""
        return isinstance(self._controller, DiscoveryController)

    def _queue_ended(self) -> None:
        controller = self._controller
        if controller is not None and not self.queue.id:
            del self._controllers[controller.id]
            controller.disable()
        elif isinstance(controller, VolumeController):
            controller.queue_ended(self.queue)
        self._ended(self)

    def _execute(self, queue: Queue, entry: Entry, data: bytes | bytearray) -> None:
        if self._namespace is not None and entry[0] != FABRICS:
            self._namespace.execute(queue, entry, data)
            return
        command, controller = Command(*entry), self._controller
        kind = command.fabrics_type if command.opcode == FABRICS else None
        if (kind == Fabrics.CONNECT) != (controller is None):
            raise Refusal(Status.SEQUENCE_ERROR)
        if controller is None:
            self._connect(command, data)
        elif kind in (Fabrics.AUTHENTICATION_SEND, Fabrics.AUTHENTICATION_RECEIVE):
            self._authenticate(controller, command, data)
        elif not self._is_admitted:
            raise Refusal(Status.AUTHENTICATION_REQUIRED)
        elif kind is None:
            controller.execute(command)
        elif kind == Fabrics.PROPERTY_GET and not queue.id:
            controller.get_property(command)
        elif kind == Fabrics.PROPERTY_SET and not queue.id:
            controller.set_property(command)
        else:
            raise Refusal(Status.INVALID_OPCODE)

    # ---- Connect

    def _connect(self, command: Command, data: bytes | bytearray) -> None:
        queue_id, entries = command.dword10 >> 16, (command.dword11 & 0xFFFF) + 1
        if command.dword10 & 0xFFFF:
            raise Refusal(Status.CONNECT_FORMAT)
        if len(data) != _CONNECT_DATA.size:
            raise Refusal(Status.SGL_LENGTH_INVALID)
        if not 2 <= entries <= QUEUE_ENTRIES_MAX:
            raise Refusal(Status.CONNECT_PARAMETERS, _QUEUE_SIZE)
        if not self._target.paths.serving:
            raise Refusal(Status.CONNECT_BUSY)  # not final, so the host tries again
        host_id, controller_id, *names = _CONNECT_DATA.unpack(data)
        subsystem, host = (name.partition(b"\0")[0].decode(errors="surrogateescape") for name in names)
        volume = None if subsystem == DISCOVERY_NQN else self._attached_volume(subsystem, host)
        secrets = self._target.paths.secrets_of(host)
        if secrets is None and self._target.options.require_secret:
            raise self._denied(host, "it has no secret, and this node requires one")
        if volume is None:
            secrets = None  # discovery reveals only names and addresses, and nvme-cli gives it no secret
        if queue_id:
            controller = self._existing_controller(controller_id, queue_id, (volume, host, host_id))
        elif controller_id != ANY_CONTROLLER:
            raise Refusal(Status.CONNECT_PARAMETERS, _CONTROLLER_ID)
        else:
            controller = self._new_controller(volume, host, host_id, command.dword12)
        self._controller = controller
        self.queue.connected(queue_id, entries)
        self.queue.complete(command.cid, result=controller.id | (0 if secrets is None else _MUST_AUTHENTICATE))
        if secrets is None:
            self._admit(controller)
        else:
            self._authentication = Authentication(secrets, host, subsystem, os.urandom)

    def _attached_volume(self, subsystem: str, host: str) -> UUID:
        for volume in self._target.paths.volumes_of(host):
            if subsystem_nqn(volume) == subsystem:
                return volume
        # The answer is the same for a volume that does not exist, so that it reveals nothing.
        raise self._denied(host, f"{subsystem!r} is not attached to it")

    def _denied(self, host: str, reason: str) -> Refusal:
        logger.info("nvme host %r from %s is refused: %s", host, self.queue.channel.remote, reason)
        return Refusal(Status.CONNECT_HOST)

    def _new_controller(self, volume: UUID | None, host: str, host_id: bytes, keep_alive_ms: int) -> Controller:
        # The ids of one host's controllers must differ between nodes too. Chance sees to that without coordination.
        while (number := self._target.random.randint(1, CONTROLLER_ID_MAX)) in self._controllers:
            pass
        common = (self._target, self.queue, number, host, host_id, keep_alive_ms)
        self._controllers[number] = (
            DiscoveryController(*common) if volume is None else VolumeController(*common, volume)
        )
        return self._controllers[number]

    def _existing_controller(self, number: int, queue_id: int, owner: tuple[UUID | None, str, bytes]) -> Controller:
        controller = self._controllers.get(number)
        if controller is None or (controller.volume, controller.nqn, controller.host_id) != owner:
            raise Refusal(Status.CONNECT_TOO_LATE, _CONTROLLER_ID)
        if not isinstance(controller, VolumeController) or queue_id > self._target.options.queues:
            raise Refusal(Status.CONNECT_PARAMETERS, _QUEUE_ID)
        if not controller.accepts_queue(queue_id):
            raise Refusal(Status.CONNECT_TOO_LATE, _QUEUE_ID)
        return controller

    def _admit(self, controller: Controller) -> None:
        """Only now an I/O queue joins its controller, so that a stranger cannot take its id or end it."""
        if isinstance(controller, VolumeController) and self.queue.id:
            if not controller.accepts_queue(self.queue.id):
                self.queue.close()
                return
            self._namespace = controller.add_queue(self.queue)
            self.queue.carry_io()
        self._is_admitted = True
        if not isinstance(controller, DiscoveryController) or controller.persistent:
            self._admitted(self)

    # ---- authentication

    def _authenticate(self, controller: Controller, command: Command, data: bytes | bytearray) -> None:
        authentication = self._authentication
        if authentication is None or command.dword10 >> 8 != PROTOCOL or command.dword11 > ADMIN_DATA_BYTES_MAX:
            raise Refusal(Status.INVALID_FIELD)
        sends = command.fabrics_type == Fabrics.AUTHENTICATION_SEND
        if sends and authentication.failure is None:
            authentication.receive(bytes(data[: command.dword11]))
            self.queue.complete(command.cid)
        elif not sends and (answer := authentication.answer) is not None:
            self.queue.complete_with(command, answer[: command.dword11].ljust(command.dword11, b"\0"))
            authentication.answer = None
        else:
            raise Refusal(Status.SEQUENCE_ERROR)
        if authentication.failure is None:
            if authentication.proven and not self._is_admitted:
                self._admit(controller)
        elif authentication.answer is None or self._is_admitted:
            explanation = authentication.failure.name.lower().replace("_", " ")
            logger.warning("%s did not authenticate: %s", controller.user, explanation)
            self.queue.close()
