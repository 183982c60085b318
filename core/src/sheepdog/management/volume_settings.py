"""Sets the labels, limits and cache mode of a volume. What another operator sets at the same time is not lost."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from sheepdog.errors import InvalidParameters
from sheepdog.management.base import ATTEMPTS_MAX, Target
from sheepdog.management.errors import Changed, SheepTooOld
from sheepdog.management.records import VolumeRef
from sheepdog.management.volumes import VolumeOperations, checked_labels, packed_labels
from sheepdog.model import labels as label_rules
from sheepdog.model.arguments import listed
from sheepdog.model.rates import BURST_S_MAX, BURST_S_MIN, PER_SECOND_MAX, Rate, unpack_rate
from sheepdog.model.settings import CACHE, LABELS, LIMIT, REPLICATED_ONLY, WRITE_BACK, Change
from sheepdog.wire import commands


class SettingOperations(VolumeOperations):
    """The operations on the settings of a volume."""

    async def set_labels(
        self, volume: VolumeRef, labels: Mapping[str, str] | None = None, *, remove: Iterable[str] = ()
    ) -> dict[str, str]:
        """Adds or changes labels, removes those with the keys in ``remove``, and returns all labels of the volume.

        A volume has at most 32 labels, each of at most 100 bytes as ``key=value``.
        """
        added, removed = checked_labels(labels or {}), set(listed(remove))

        def change(text: str | None) -> str | None:
            after = {key: value for key, value in label_rules.unpack(text).items() if key not in removed} | added
            self._check_labels(after)
            return packed_labels(after)

        return label_rules.unpack(await self._change_setting(volume, LABELS, change))

    async def set_limits(
        self, volume: VolumeRef, *, iops: int | None = None, bandwidth: int | None = None, burst_s: float | None = None
    ) -> Rate:
        """Changes the given limits of a volume, and returns all of them. They apply on each node separately.

        :param iops: requests per second; 0 for no limit.
        :param bandwidth: bytes per second; 0 for no limit.
        :param burst_s: how long unused allowance accumulates, from 0.01 s to a day. It needs a limit.
        """
        if not all(0 <= (number or 0) <= PER_SECOND_MAX for number in (iops, bandwidth)):
            raise InvalidParameters(f"a limit is a number from 0 to {PER_SECOND_MAX}")
        if burst_s is not None and not BURST_S_MIN <= burst_s <= BURST_S_MAX:
            raise InvalidParameters(f"a burst lasts from {BURST_S_MIN} to {BURST_S_MAX:.0f} seconds")

        def change(text: str | None) -> str | None:
            rate = unpack_rate(text)
            rate = replace(
                rate,
                iops=rate.iops if iops is None else iops,
                bandwidth=rate.bandwidth if bandwidth is None else bandwidth,
                burst_s=burst_s or rate.burst_s,
            )
            if burst_s is not None and not rate:
                raise InvalidParameters("a burst requires a limit of requests or bandwidth")
            return rate.pack()

        return unpack_rate(await self._change_setting(volume, LIMIT, change))

    async def set_write_back(self, volume: VolumeRef, write_back: bool) -> None:
        """Makes a volume write-back, so that writes are durable only after a flush, or write-through again.

        :raises InvalidParameters: it is erasure-coded.
        """
        found = await self.get_volume(volume)
        if write_back and ":" in found.redundancy:
            raise InvalidParameters(REPLICATED_ONLY)
        await self._change_setting(found, CACHE, lambda _: WRITE_BACK if write_back else None)

    async def _change_setting(
        self, volume: VolumeRef, subject: str, change: Callable[[str | None], str | None]
    ) -> str | None:
        """Replaces the text of a setting by ``change(text)``, and returns that."""

        async def store(target: Target) -> str | None:
            for _ in range(ATTEMPTS_MAX):
                version, before = (await self._settings(subject, target.name)).get(target.name, (0, None))
                after = change(before)
                with suppress(Changed):  # another operator has changed the setting
                    if await self._store(target, Change(subject, target.name, after, version)):
                        return after
                    break
            raise Changed("another command changed the volume in the meantime; try again")

        return await self._with_volume(volume, store)

    async def _store(self, target: Target, change: Change) -> bool:
        """Stores a setting if the volume is still the target. Returns whether it was."""
        try:
            answer = await self._scoped_order(
                commands.If(expect=[[target.name, target.vid, None]], changes=[list(change)])
            )
        except SheepTooOld:
            answer = await self._order(commands.Set(changes=[list(change)]))
        return "differ" not in answer
