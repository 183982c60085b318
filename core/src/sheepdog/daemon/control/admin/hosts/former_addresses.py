"""After ``sheep readdress``, a node takes over the settings that name its host's former address.

The command cannot do that itself: if all hosts move, no node serves before the guests of the first ones write again.
So it leaves the address in a file of the base directory. While that exists, the node's own clients may write to the
volumes that are attached to that address. Detaching that address fences them, as it did before the move.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import OK
from sheepdog.errors import SheepdogError
from sheepdog.model.attachments import Attachments, TenantHosts
from sheepdog.model.node import NodeId
from sheepdog.model.settings import ATTACHED, SICK_HOSTS, TENANT_HOSTS, Change
from sheepdog.toolkit.directories import sync_directory

logger = logging.getLogger(__name__)

FILE = "former-addresses"
RETRY_S = 1.0


def read_former_addresses(base: str) -> list[str]:
    """The addresses whose settings the node of that base directory has yet to take over."""
    try:
        with open(os.path.join(base, FILE), encoding="ascii", errors="replace") as file:
            return file.read().split()
    except OSError:
        return []


class FormerAddresses:
    """Sets ``former_hosts`` of the sheep's state, and clears it when the settings have moved."""

    def __init__(self, vdis: Vdis, base: str, executor: Executor, spawn: Spawn) -> None:
        self._vdis, self._state, self._settings = vdis, vdis.state, vdis.settings
        self._base, self._executor, self._spawn = base, executor, spawn
        self._is_due = bool(found := base and read_former_addresses(base))
        if self._is_due:
            self._state.former_hosts = frozenset(found) - {self._state.me.id.host}
            self._state.observe(self._start_if_due)

    def _start_if_due(self) -> None:
        if self._is_due and self._state.status is OK:
            self._is_due = False
            self._spawn(self._take_over)

    async def _take_over(self) -> None:
        while True:
            try:
                await self._settings.complete()
                async with self._vdis.sequencer.exclusive():
                    await self._settings.change_in_batches(self._changes())
                await self._vdis.barrier.wait()
                await self._settings.store()
                break
            except SheepdogError as error:
                logger.debug("the settings of the former address have not moved yet: %s", error)
                await anyio.sleep(RETRY_S)
        logger.info("this node has taken over the settings of %s", ", ".join(sorted(self._state.former_hosts)))
        self._state.former_hosts = frozenset()
        with suppress(OSError):  # the next start repeats this
            await self._executor.run(partial(_remove, self._base))

    def _changes(self) -> Iterator[Change]:
        """They can be repeated after an interruption. The caller holds the cluster-wide lock."""
        settings, me, former = self._settings, self._state.me.id, self._state.former_hosts

        def moved(hosts: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(dict.fromkeys(me.host if host in former else host for host in hosts))

        for name, setting in settings.of(ATTACHED).items():
            if setting.text and not former.isdisjoint((attached := Attachments.unpack(setting.text)).hosts):
                yield Change(ATTACHED, name, replace(attached, hosts=moved(attached.hosts)).pack(), setting.version)
        for name, setting in settings.of(TENANT_HOSTS).items():
            if not former.isdisjoint((own := TenantHosts.unpack(setting.text)).hosts):
                yield Change(TENANT_HOSTS, name, replace(own, hosts=moved(own.hosts)).pack(), setting.version)
        for host in sorted(former):
            old = NodeId.of(host, me.port).text.encode()
            if (text := settings.text(SICK_HOSTS, old)) is not None:
                yield from (Change(SICK_HOSTS, me.text.encode(), text), Change(SICK_HOSTS, old, None))


def _remove(base: str) -> None:
    os.unlink(os.path.join(base, FILE))
    sync_directory(base)
