"""The keys of encrypted volumes that this sheep has, and where it gets others.

A key stays in memory from the first open until the sheep stops or is told to forget it, and also serves the snapshots
and clones that share it. It is never written to disk or sent to another sheep.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import anyio
from anyio import to_thread

from sheepdog.encryption.keyslots import WrongPassphrase
from sheepdog.encryption.luks import Header
from sheepdog.encryption.passphrases import Passphrases
from sheepdog.errors import ConfigError, KeyMissing

logger = logging.getLogger(__name__)

T = TypeVar("T")

KEYS_MAX = 1 << 16
ASKED_MAX = 8  # passphrases, at once
COMPUTED_MAX = 2


class VolumeKeys:
    """What a sheep can decrypt."""

    def __init__(self, passphrases: Passphrases | None) -> None:
        """:param passphrases: those of ``sheep --volume-keys``."""
        self._passphrases = passphrases
        # Threads of their own: the sheep's workers are for its disks, and a command may wait for a server.
        self._asking = anyio.CapacityLimiter(ASKED_MAX)
        self._computing = anyio.CapacityLimiter(COMPUTED_MAX)
        self._keys: dict[bytes, bytes] = {}  # by the mark of the header
        self._one_at_a_time = anyio.Lock()  # each takes 64 MiB, and many are opened at once after a restart

    def give(self, mark: bytes, key: bytes) -> None:
        """Stores the key of the volumes with that mark. It is verified when one is opened."""
        if len(self._keys) < KEYS_MAX:
            self._keys[mark] = key

    def forget(self, mark: bytes) -> None:
        """Forgets the key. Volumes that are open stay open."""
        self._keys.pop(mark, None)

    def has(self, mark: bytes) -> bool:
        """Whether the key is in memory."""
        return mark in self._keys

    def can_open(self, mark: bytes, name: str) -> bool:
        """Whether the volume can probably be opened."""
        return self.has(mark) or (self._passphrases is not None and self._passphrases.knows(name))

    async def find(self, name: str, header: Header, read: Callable[[int, int], Awaitable[bytes]]) -> bytes:
        """The key of that volume.

        :param read: ``read(offset, length)`` gives bytes of the volume as they are stored.
        :raises KeyMissing: this sheep has none, nor a passphrase for it; the message says what to do.
        """
        key = await self._held(header)
        if key is None:
            try:
                key = await self._unlock(name, header, read)
            except (ConfigError, WrongPassphrase) as error:
                logger.warning("volume %s stays locked: %s", name, error)
                raise KeyMissing(
                    f"volume {name} is encrypted, and this sheep has no key for it ({error}); run 'dog vdi key load' "
                    "on the host of the sheep"
                ) from None
        return key

    async def _held(self, header: Header) -> bytes | None:
        key = self._keys.get(header.mark)
        return key if key is not None and await self._compute(partial(header.is_key, key)) else None

    async def _unlock(self, name: str, header: Header, read: Callable[[int, int], Awaitable[bytes]]) -> bytes:
        if self._passphrases is None:
            raise ConfigError("it was started without --volume-keys")
        ask = partial(self._passphrases.of, name)
        passphrase = await to_thread.run_sync(ask, abandon_on_cancel=True, limiter=self._asking)
        async with self._one_at_a_time:
            key = await self._held(header)  # another client may have opened it meanwhile
            for slot in header.slots() if key is None else ():
                material = await read(*header.area(slot))
                try:
                    key = await self._compute(partial(header.open, slot, material, passphrase))
                except WrongPassphrase:
                    continue
                self.give(header.mark, key)
                break
        if key is None:
            raise WrongPassphrase("its passphrase opens none of the volume's key slots")
        return key

    async def _compute(self, work: Callable[[], T]) -> T:
        return await to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._computing)
