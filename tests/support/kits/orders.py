"""What every implementation of ``Orders`` must do."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager

import pytest

from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import VolumeInfo
from sheepdog.errors import InvalidParameters, RequestError, TagNotFound, VdiExists, VdiLocked, VdiNotFound

MiB = 1 << 20
SIZE_BYTES_MAX = 4 << 40  # of a volume with objects of 4 MiB


class OrdersCase(ABC):
    """An implementation of the management commands, and access to the volumes that they change."""

    orders: Orders

    @abstractmethod
    async def list(self) -> Sequence[VolumeInfo]:
        """As ``Volumes.list``."""

    @abstractmethod
    def opened(self, name: str, user: str) -> AbstractAsyncContextManager[object]:
        """That user has the volume open inside the block."""


class OrdersKit:
    """Subclass it and give the fixture ``case``, an ``OrdersCase`` without volumes."""

    pytestmark = pytest.mark.anyio

    @staticmethod
    async def _listed(case: OrdersCase) -> list[tuple[str, str, int]]:
        return sorted((info.name, info.tag, info.size_bytes // MiB) for info in await case.list())

    async def test_create(self, case: OrdersCase) -> None:
        """A new volume has the requested name and size; an invalid name or size is refused."""
        made = await case.orders.create('a "<b>" \u202e\udcff', 8 * MiB)

        assert (made.name, made.size_bytes, made.snapshot) == ('a "<b>" \u202e\udcff', 8 * MiB, False)
        assert [info.vid for info in await case.list()] == [made.vid]
        with pytest.raises(VdiExists):
            await case.orders.create(made.name, MiB)
        for name, size in (("", MiB), ("n" * 256, MiB), ("a\0b", MiB), ("huge", 1 << 62), ("none", 0)):
            with pytest.raises(InvalidParameters):
                await case.orders.create(name, size)
        assert len(await case.list()) == 1

    async def test_snapshot_and_clone(self, case: OrdersCase) -> None:
        """A snapshot's tag is unique, and clones start from the snapshot."""
        made = await case.orders.create("disk", 8 * MiB)
        first = await case.orders.snapshot("disk", "daily")

        assert (first.vid, first.tag, first.snapshot) == (made.vid, "daily", True)
        with pytest.raises(VdiExists):
            await case.orders.snapshot("disk", "daily")
        with pytest.raises(InvalidParameters):
            await case.orders.snapshot("disk", "2026")
        with pytest.raises(VdiNotFound):
            await case.orders.snapshot("other", "daily")
        clone = await case.orders.clone("disk", first.snap_id, "twin")
        assert (clone.name, clone.size_bytes, clone.parent_vid) == ("twin", 8 * MiB, first.vid)
        with pytest.raises(VdiExists):
            await case.orders.clone("disk", "daily", "disk")
        with pytest.raises(TagNotFound):
            await case.orders.clone("disk", "weekly", "third")
        assert await self._listed(case) == [("disk", "", 8), ("disk", "daily", 8), ("twin", "", 8)]

    async def test_snapshot_together(self, case: OrdersCase) -> None:
        """All volumes have the snapshot, or none."""
        for name in ("log", "data"):
            await case.orders.create(name, 8 * MiB)
        made = await case.orders.snapshot_together(["log", "data"], "daily")

        assert [info.name for info in made] == ["log", "data"]
        assert all(info.snapshot and info.tag == "daily" for info in made)
        await case.orders.snapshot("data", "weekly")
        for names, error in (
            (["log", "data"], VdiExists),
            (["log", "other"], VdiNotFound),
            (["log"] * 2, InvalidParameters),
            ([], InvalidParameters),
        ):
            with pytest.raises(error):
                await case.orders.snapshot_together(names, "weekly")
        assert await self._listed(case) == [
            ("data", "", 8), ("data", "daily", 8), ("data", "weekly", 8), ("log", "", 8), ("log", "daily", 8)
        ]  # fmt: skip

    async def test_resize(self, case: OrdersCase) -> None:
        """A volume grows and never shrinks."""
        await case.orders.create("disk", 8 * MiB)

        assert (await case.orders.resize("disk", 12 * MiB)).size_bytes == 12 * MiB
        for size in (8 * MiB, 1 << 62):
            with pytest.raises(InvalidParameters):
                await case.orders.resize("disk", size)
        assert await self._listed(case) == [("disk", "", 12)]

    async def test_roll_back(self, case: OrdersCase) -> None:
        """A rollback restores the snapshot's state. With ``vid`` it discards only that state, never a later one."""
        await case.orders.create("disk", 8 * MiB)
        await case.orders.snapshot("disk", "daily")
        seen = (await case.orders.resize("disk", 12 * MiB)).vid

        back = await case.orders.roll_back("disk", "daily", vid=seen)
        assert (back.name, back.size_bytes, back.snapshot) == ("disk", 8 * MiB, False)
        with pytest.raises(RequestError, match="changed"):
            await case.orders.roll_back("disk", "daily", vid=seen)
        with pytest.raises(TagNotFound):
            await case.orders.roll_back("disk", "weekly")
        assert await self._listed(case) == [("disk", "", 8), ("disk", "daily", 8)]

    async def test_delete(self, case: OrdersCase) -> None:
        """Deleting a volume keeps its snapshots. With ``vid`` it is refused if the volume has another one by now."""
        seen = (await case.orders.create("disk", 8 * MiB)).vid
        await case.orders.snapshot("disk", "daily")

        with pytest.raises(RequestError, match="changed"):
            await case.orders.delete("disk", vid=seen)
        await case.orders.delete("disk")
        assert await self._listed(case) == [("disk", "daily", 8)]
        await case.orders.delete("disk", "daily", vid=seen)
        assert await self._listed(case) == []
        with pytest.raises(VdiNotFound):
            await case.orders.delete("disk")

    async def test_open_volumes_stay(self, case: OrdersCase) -> None:
        """An open volume is deleted or rolled back only by force; the refusal names the client."""
        await case.orders.create("disk", 8 * MiB)
        await case.orders.snapshot("disk", "daily")
        async with case.opened("disk", "nbd 10.0.0.7:51234"):
            assert "nbd 10.0.0.7:51234" in (await case.orders.users("disk"))[0]
            with pytest.raises(VdiLocked, match=r"it is in use by nbd 10\.0\.0\.7:51234"):
                await case.orders.delete("disk")
            with pytest.raises(VdiLocked, match=r"it is in use by nbd 10\.0\.0\.7:51234"):
                await case.orders.roll_back("disk", "daily")
            await case.orders.delete("disk", force=True)

        assert await self._listed(case) == [("disk", "daily", 8)]
