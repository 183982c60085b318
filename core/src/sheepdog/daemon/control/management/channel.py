"""Carries the management commands of front ends to their own sheep, without a connection."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import anyio

from sheepdog.contracts.commands import CommandChannel
from sheepdog.contracts.services import Services
from sheepdog.daemon.control.catalog.commands import Commands
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.errors import ProtocolError
from sheepdog.wire.results import error_for

T = TypeVar("T")


class LocalChannel(CommandChannel):
    """Commands are refused in the same states of the sheep as those that arrive over the network."""

    def __init__(self, commands: Commands, services: Services) -> None:
        self._commands = commands
        self._services = services

    async def send(self, command: str, fields: Mapping[str, Any]) -> Fields | None:
        if not self._commands.knows(command):
            return None
        if refusal := self._commands.refusal(command):
            raise error_for(refusal)
        await anyio.lowlevel.checkpoint()
        try:
            return await self._commands.answer(command, dict(fields))
        except ProtocolError as error:  # the caller's input, as it would be over the network
            raise error_for(error.result, str(error)) from None

    async def compute(self, work: Callable[[], T]) -> T:
        return await self._services.executor.run(work)

    def time(self) -> float:
        return self._services.clock.time()
