"""What every implementation of ``Volumes`` must do."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial

import anyio
import anyio.lowlevel
import pytest

from sheepdog.contracts.services import Done, Volume, Volumes, completed
from sheepdog.errors import InvalidParameters, ReadOnlyObject, TagNotFound, VdiNotFound

KiB = 1024
MiB = 1024 * KiB
OBJECT_BYTES = 4 * MiB


class VolumesCase(ABC):
    """What a kit needs of an implementation: volumes, and a way to arrange them."""

    volumes: Volumes

    @abstractmethod
    async def create(self, name: str, size_bytes: int) -> None:
        """Creates an empty volume."""

    @abstractmethod
    async def snapshot(self, name: str, tag: str) -> None:
        """Takes a snapshot, without notifying the opens of the volume."""

    @abstractmethod
    async def resize(self, name: str, size_bytes: int) -> None:
        """Grows the volume, without notifying its opens."""

    def users(self, vid: int) -> Sequence[str]:
        """The users that have the volume open, oldest first. Implementations that track them override this."""
        pytest.skip("these volumes do not tell who has them open")


@asynccontextmanager
async def _new_disk(case: VolumesCase, size_bytes: int) -> AsyncIterator[Volume]:
    await case.create("disk", size_bytes)
    async with aclosing(await case.volumes.open("disk")) as volume:
        yield volume


class VolumesKit:
    """Subclass it and give the fixture ``case``, a ``VolumesCase`` without volumes."""

    pytestmark = pytest.mark.anyio

    @staticmethod
    async def _read(volume: Volume, offset: int, length: int) -> bytes:
        return bytes(await completed(lambda done: volume.read(offset, length, done)))

    @staticmethod
    async def _write(volume: Volume, offset: int, data: bytes) -> None:
        await completed(lambda done: volume.write(offset, data, done))

    async def test_fresh_volume_is_zero(self, case: VolumesCase) -> None:
        """A fresh volume reads as zeros and says that nothing is allocated."""
        async with _new_disk(case, 10 * MiB) as volume:
            assert await self._read(volume, 4 * MiB - 100, 200) == bytes(200)
            assert list(volume.extents(0, 10 * MiB)) == [(10 * MiB, False)]
            assert (volume.info.name, volume.info.size_bytes, volume.read_only) == ("disk", 10 * MiB, False)

    async def test_reads_give_what_was_written(self, case: VolumesCase) -> None:
        """Bytes written are read back, across object boundaries too, and survive close and open."""
        await case.create("disk", 12 * MiB)
        volume = await case.volumes.open("disk")
        data = bytes(range(256)) * 20 * KiB  # 5 MiB

        await self._write(volume, 4 * MiB - 1000, data)
        await self._write(volume, 4 * MiB - 3, b"border")

        expected = bytearray(12 * MiB)
        expected[4 * MiB - 1000 : 4 * MiB - 1000 + len(data)] = data
        expected[4 * MiB - 3 : 4 * MiB + 3] = b"border"
        assert await self._read(volume, 0, 12 * MiB) == expected
        await volume.aclose()
        volume = await case.volumes.open("disk")
        assert await self._read(volume, 0, 12 * MiB) == expected
        await volume.aclose()

    async def test_ranges_beyond_the_end_are_refused(self, case: VolumesCase) -> None:
        """A range that is not inside the volume answers InvalidParameters and changes nothing."""
        async with _new_disk(case, 5 * MiB) as volume:
            starts: list[Callable[[Done], None]] = [
                lambda done: volume.read(5 * MiB, 1, done),
                lambda done: volume.read(-1, 1, done),
                lambda done: volume.write(5 * MiB - 1, b"ab", done),
                lambda done: volume.discard(0, 5 * MiB + 1, done),
                lambda done: volume.write_zeroes(4 * MiB, 2 * MiB, True, done),
            ]

            for start in starts:
                with pytest.raises(InvalidParameters):
                    await completed(start)
            assert await self._read(volume, 0, 5 * MiB) == bytes(5 * MiB)

    async def test_discard_frees_whole_objects(self, case: VolumesCase) -> None:
        """Discard frees the objects that lie inside the range and leaves what is outside alone; they can be written
        again."""
        async with _new_disk(case, 15 * MiB) as volume:
            await self._write(volume, 0, b"\xaa" * 15 * MiB)

            await completed(lambda done: volume.discard(MiB, 14 * MiB, done))

            assert list(volume.extents(0, 15 * MiB)) == [(4 * MiB, True), (11 * MiB, False)]
            assert await self._read(volume, 0, MiB) == b"\xaa" * MiB
            assert await self._read(volume, 4 * MiB, 11 * MiB) == bytes(11 * MiB)
            await self._write(volume, 8 * MiB, b"again")
            assert await self._read(volume, 8 * MiB, 8) == b"again\0\0\0"

    async def test_pieces_free_an_object(self, case: VolumesCase) -> None:
        """An object is freed once discards, or zeroing with ``may_free``, have covered it in any order."""
        async with _new_disk(case, 10 * MiB) as volume:
            await self._write(volume, 0, b"\xaa" * 10 * MiB)

            for at in (3, 0, 2, 8):
                await completed(partial(volume.discard, at * MiB, MiB))
            assert list(volume.extents(0, 10 * MiB)) == [(10 * MiB, True)]
            await completed(lambda done: volume.write_zeroes(MiB, MiB, True, done))
            await completed(lambda done: volume.discard(9 * MiB, MiB, done))

            assert list(volume.extents(0, 10 * MiB)) == [(4 * MiB, False), (4 * MiB, True), (2 * MiB, False)]
            assert await self._read(volume, 0, 10 * MiB) == bytes(4 * MiB) + b"\xaa" * 4 * MiB + bytes(2 * MiB)

    @pytest.mark.parametrize("may_free", [True, False])
    async def test_zeroes_read_as_zeros(self, case: VolumesCase, may_free: bool) -> None:
        """write_zeroes makes exactly the range read as zeros; it frees objects only when it may, and then it does."""
        async with _new_disk(case, 16 * MiB) as volume:
            await self._write(volume, 0, b"\xbb" * 12 * MiB)

            await completed(lambda done: volume.write_zeroes(MiB, 14 * MiB, may_free, done))

            assert await self._read(volume, 0, 16 * MiB) == b"\xbb" * MiB + bytes(15 * MiB)
            if may_free:
                assert list(volume.extents(0, 16 * MiB)) == [(4 * MiB, True), (12 * MiB, False)]
            else:
                assert list(volume.extents(0, 16 * MiB)) == [(16 * MiB, True)]

    async def test_flush_and_empty_requests(self, case: VolumesCase) -> None:
        """A flush succeeds; requests of no bytes do too."""
        async with _new_disk(case, 4 * MiB) as volume:
            await completed(volume.flush)
            assert await self._read(volume, 4 * MiB, 0) == b""
            await self._write(volume, 0, b"")
            await completed(lambda done: volume.discard(0, 0, done))

    async def test_snapshots_keep_their_content(self, case: VolumesCase) -> None:
        """An open volume stays usable after a snapshot; the snapshot is read-only and keeps the old bytes."""
        await case.create("disk", 8 * MiB)
        volume = await case.volumes.open("disk")
        await self._write(volume, 0, b"old" * 1000)

        await case.snapshot("disk", "monday")
        await self._write(volume, 3, b"new")
        await self._write(volume, 5 * MiB, b"only in the new one")

        assert await self._read(volume, 0, 9) == b"oldnewold"
        for which in ("monday", 1):
            frozen = await case.volumes.open("disk", snapshot=which)
            assert (frozen.read_only, frozen.info.snapshot, frozen.info.tag) == (True, True, "monday")
            assert await self._read(frozen, 0, 9) == b"oldoldold"
            assert await self._read(frozen, 5 * MiB, 9) == bytes(9)
            with pytest.raises(ReadOnlyObject):
                await self._write(frozen, 0, b"x")
            await frozen.aclose()
        await volume.aclose()
        volume = await case.volumes.open("disk")
        assert await self._read(volume, 5 * MiB, 19) == b"only in the new one"
        assert await self._read(volume, 0, 9) == b"oldnewold"
        await volume.aclose()

    async def test_names_that_do_not_exist(self, case: VolumesCase) -> None:
        """Unknown names and snapshots have their own errors, and leave nothing open."""
        await case.create("disk", 4 * MiB)

        with pytest.raises(VdiNotFound):
            await case.volumes.open("dusk")
        for snapshot in ("monday", 7):
            with pytest.raises(TagNotFound):
                await case.volumes.open("disk", snapshot=snapshot)

    async def test_list_is_ordered(self, case: VolumesCase) -> None:
        """Volumes and snapshots are listed by name and snapshot id."""
        await case.create("disk", 4 * MiB)
        await case.create("a", 8 * MiB)
        await case.snapshot("disk", "monday")

        listed = [(info.name, info.snapshot, info.tag, info.snap_id) for info in await case.volumes.list()]

        assert listed == [("a", False, "", 1), ("disk", True, "monday", 1), ("disk", False, "", 2)]

    async def test_refresh_sees_the_new_size(self, case: VolumesCase) -> None:
        """After the volume has grown, refresh shows the new size and the new part can be written."""
        async with _new_disk(case, 4 * MiB) as volume:
            await self._write(volume, 100, b"kept")

            await case.resize("disk", 9 * MiB)
            await volume.refresh()

            assert volume.info.size_bytes == 9 * MiB
            await self._write(volume, 9 * MiB - 4, b"tail")
            assert await self._read(volume, 9 * MiB - 8, 8) == b"\0\0\0\0tail"
            assert await self._read(volume, 100, 4) == b"kept"

    async def test_users_are_known(self, case: VolumesCase) -> None:
        """Each user is listed until it closes the volume, also after a snapshot; an unnamed one counts too."""
        await case.create("disk", 8 * MiB)
        await case.create("other", 8 * MiB)
        first = await case.volumes.open("disk", user="nbd 10.0.0.7:51234")
        vid = first.info.vid
        second = await case.volumes.open("disk", read_only=True, user="nbd 10.0.0.8:51235")
        unnamed = await case.volumes.open("disk")
        other = await case.volumes.open("other", user="nbd 10.0.0.9:51236")

        named = ("nbd 10.0.0.7:51234", "nbd 10.0.0.8:51235")
        found = tuple(case.users(vid))
        assert found[:2] == named and len(found) == 3 and found[2]
        await unnamed.aclose()
        assert tuple(case.users(vid)) == named

        await case.snapshot("disk", "monday")
        await self._write(first, 0, b"goes on under another number")
        await first.refresh()
        assert (tuple(case.users(vid)), tuple(case.users(first.info.vid))) == ((), named)
        for volume in (first, second, other):
            await volume.aclose()
        assert not case.users(first.info.vid) and not case.users(other.info.vid)

    async def test_opens_share_state(self, case: VolumesCase) -> None:
        """What one open wrote, another sees at once; read-only opens refuse changes; a closed open refuses all."""
        await case.create("disk", 8 * MiB)
        first = await case.volumes.open("disk")
        second = await case.volumes.open("disk", read_only=True)

        await self._write(first, 4 * MiB - 2, b"seen")

        assert await self._read(second, 4 * MiB - 2, 4) == b"seen"
        with pytest.raises(ReadOnlyObject):
            await self._write(second, 0, b"x")
        await first.aclose()
        await first.aclose()
        with pytest.raises(InvalidParameters):
            await self._read(first, 0, 1)
        assert await self._read(second, 4 * MiB - 2, 4) == b"seen"
        await second.aclose()

    async def test_many_requests_at_once(self, case: VolumesCase) -> None:
        """Concurrent writes to neighbouring and equal objects all take effect."""
        async with _new_disk(case, 24 * MiB) as volume:
            count = 96

            async with anyio.create_task_group() as group:
                for i in range(count):
                    group.start_soon(self._write, volume, i * 256 * KiB, bytes([i + 1]) * 1000)

            for i in range(count):
                assert await self._read(volume, i * 256 * KiB, 1001) == bytes([i + 1]) * 1000 + b"\0"
            assert list(volume.extents(0, 24 * MiB)) == [(24 * MiB, True)]
