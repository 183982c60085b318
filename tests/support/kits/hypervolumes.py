"""What every implementation of ``Hypervolumes`` must do."""

from __future__ import annotations

from abc import ABC, abstractmethod

import anyio
import anyio.lowlevel
import pytest

from sheepdog.contracts.hypervolumes import BLOCKS_MAX, Hypervolume, Hypervolumes
from sheepdog.errors import InvalidParameters, ObjectNotFound, SheepdogError, VdiExists, VdiNotFound

DEADLINE_S = 10.0


class HypervolumesCase(ABC):
    """What the kit needs of an implementation."""

    hypervolumes: Hypervolumes

    @abstractmethod
    def another(self) -> Hypervolumes:
        """The same hypervolumes, through another sheep."""


class HypervolumesKit:
    """Subclass it and give the fixture ``case``, a ``HypervolumesCase`` without volumes."""

    pytestmark = pytest.mark.anyio

    async def test_blocks_are_there_once_created(self, case: HypervolumesCase) -> None:
        """A block that was never created reads as ``None``; a new one has its data and zeros; writes change it."""
        await case.hypervolumes.create("table")
        volume = await case.hypervolumes.open("table")

        assert await volume.read(7, 0, 10) is None
        with pytest.raises(ObjectNotFound):
            await volume.write(7, 0, b"x")
        await volume.create(7, b"seven")
        assert bytes(await volume.read(7, 0, 8) or b"") == b"seven\0\0\0"
        await volume.write(7, 1, b"EV")
        assert bytes(await volume.read(7, 0, 5) or b"") == b"sEVen"
        assert await volume.read(6, 0, 1) is None
        await volume.aclose()

    async def test_create_replaces_the_whole_block(self, case: HypervolumesCase) -> None:
        """Nothing of the old content is left behind the new."""
        await case.hypervolumes.create("table")
        volume = await case.hypervolumes.open("table")
        await volume.create(BLOCKS_MAX - 1, b"a long one")

        await volume.create(BLOCKS_MAX - 1, b"short")

        assert bytes(await volume.read(BLOCKS_MAX - 1, 0, 12) or b"") == b"short".ljust(12, b"\0")
        with pytest.raises(InvalidParameters):
            await volume.read(BLOCKS_MAX, 0, 1)
        await volume.aclose()

    async def test_the_map_says_what_was_added(self, case: HypervolumesCase) -> None:
        """The map names what was added until it is removed, and then the blocks are gone; another opening sees it."""
        await case.hypervolumes.create("table")
        volume = await case.hypervolumes.open("table")
        for block in (9, 3, 70_000):
            await volume.create(block, b"x")

        async with volume.hold() as map_:
            await map_.add([9, 3, 70_000, 4])
            assert list(map_.blocks()) == [3, 4, 9, 70_000]
            assert list(map_.blocks(4, 70_000)) == [4, 9]
            await volume.remove([9, 4, 5])
            await map_.drop([9, 4, 5])
            assert (map_.has(9), map_.has(3)) == (False, True)

        assert await volume.read(9, 0, 1) is None
        await volume.aclose()
        volume = await case.hypervolumes.open("table")
        async with volume.hold() as map_:
            assert list(map_.blocks()) == [3, 70_000]
        await volume.aclose()

    async def test_one_sheep_holds_it(self, case: HypervolumesCase) -> None:
        """Tasks of one sheep hold the map together, and two sheep alternate; each sees the other's changes."""
        await case.hypervolumes.create("table")
        here = await case.hypervolumes.open("table")
        there = await case.another().open("table")
        inside: list[Hypervolume] = []

        async def work(volume: Hypervolume, start: int) -> None:
            for step in range(3):
                async with volume.hold() as map_:
                    inside.append(volume)
                    assert all(other is volume for other in inside), "two sheep hold it"
                    await map_.add([start + step])
                    await anyio.lowlevel.checkpoint()
                    inside.remove(volume)

        with anyio.fail_after(DEADLINE_S):
            async with anyio.create_task_group() as group:
                for start, volume in ((0, here), (100, there), (200, here)):
                    group.start_soon(work, volume, start)

        for volume in (here, there):
            async with volume.hold() as map_:
                assert list(map_.blocks()) == [0, 1, 2, 100, 101, 102, 200, 201, 202]
        await here.aclose()
        await there.aclose()

    async def test_who_gave_up_waiting_holds_nothing(self, case: HypervolumesCase) -> None:
        """A task that is cancelled while it waits for the map does not block the others."""
        await case.hypervolumes.create("table")
        here = await case.hypervolumes.open("table")
        there = await case.another().open("table")

        async with here.hold() as map_:
            turn = map_.turn
            with anyio.move_on_after(0.05):
                async with there.hold():
                    raise AssertionError("two sheep hold it")
        with anyio.fail_after(DEADLINE_S):
            for volume in (here, there, here):
                async with volume.hold() as map_:
                    assert not map_.has(1)
            assert map_.turn != turn
        await here.aclose()
        await there.aclose()

    async def test_others_are_known(self, case: HypervolumesCase) -> None:
        """``elsewhere`` reports whether another sheep has the hypervolume open."""
        await case.hypervolumes.create("table")
        here = await case.hypervolumes.open("table")
        assert not await case.hypervolumes.elsewhere(here.vid)

        there = await case.another().open("table")

        assert await case.hypervolumes.elsewhere(here.vid)
        await there.aclose()
        assert not await case.hypervolumes.elsewhere(here.vid)
        await here.aclose()

    async def test_deletion_ends_every_open(self, case: HypervolumesCase) -> None:
        """Deletion invalidates every open of a hypervolume, even when a new one gets the same name."""
        await case.hypervolumes.create("table")
        with pytest.raises(VdiExists):
            await case.hypervolumes.create("table")
        volume = await case.another().open("table")
        await volume.create(1, b"old")

        await case.hypervolumes.delete("table")
        await case.hypervolumes.create("table")

        assert volume.deleted
        with pytest.raises(VdiNotFound):
            await volume.read(1, 0, 3)
        with pytest.raises(VdiNotFound):
            async with volume.hold():
                raise AssertionError("it was deleted")
        fresh = await case.hypervolumes.open("table")
        assert await fresh.read(1, 0, 3) is None
        await fresh.aclose()
        await volume.aclose()
        with pytest.raises(SheepdogError):
            await case.hypervolumes.open("another")
