"""What volumes for front ends outside of a sheep must do (``contracts.outside``).

The real ones pass it against a cluster, those in memory by themselves. A subclass supplies the fixture ``volumes``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from sheepdog.contracts.outside import RemoteVolume, RemoteVolumes
from sheepdog.errors import InvalidParameters, TagNotFound, VdiExists, VdiLocked, VdiNotFound

MiB = 1024 * 1024
SIZE = 24 * MiB + 512


class RemoteVolumesKit:
    """Checks each guarantee of the contract that applies to both the real volumes and the fake."""

    @pytest.fixture
    def name(self, request: pytest.FixtureRequest) -> str:
        """A volume that no other test uses."""
        return f"{request.node.name} grün/@"

    @pytest.fixture
    def disk(self, volumes: RemoteVolumes, name: str) -> Iterator[RemoteVolume]:
        """An open volume."""
        volumes.create(name, SIZE)
        disk = volumes.open(name)
        yield disk
        disk.close()

    def test_reads_what_was_written(self, volumes: RemoteVolumes, name: str, disk: RemoteVolume) -> None:
        """Data reads back at any alignment, also through another open of the volume; holes read as zeros."""
        data = os.urandom(9 * MiB + 3)
        disk.write(3 * MiB + 1, data)
        other = volumes.open(name, read_only=True)

        assert bytes(other.read(3 * MiB, len(data) + 2)) == b"\0" + data + b"\0"
        place = bytearray(5)
        other.read_into(3 * MiB + 1, memoryview(place))
        assert place == data[:5]
        assert bytes(disk.read(20 * MiB, 512)) == bytes(512)
        other.close()

    def test_zeros(self, disk: RemoteVolume) -> None:
        """A zeroed range reads as zeros, and its neighbours are unchanged."""
        disk.write(0, b"x" * 12 * MiB)
        disk.write_zeroes(MiB, 9 * MiB, may_free=True)
        disk.write_zeroes(11 * MiB, 512, may_free=False)

        assert bytes(disk.read(0, 12 * MiB)) == (
            b"x" * MiB + bytes(9 * MiB) + b"x" * MiB + bytes(512) + b"x" * (MiB - 512)
        )
        disk.flush()

    def test_holes(self, disk: RemoteVolume) -> None:
        """Extents cover the range in order, and never report data as a hole."""
        disk.write(9 * MiB, b"data")
        found = []
        at = 0
        while at < SIZE:
            for length, data in disk.extents(at, SIZE - at):
                found.append((at, length, data))
                at += length

        assert at == SIZE
        assert all(data for begin, length, data in found if begin <= 9 * MiB < begin + length)
        assert sum(length for _, length, data in found if not data) >= 2 * disk.object_bytes

    def test_names(self, volumes: RemoteVolumes, name: str) -> None:
        """A name is taken once, found, and free again when its volume is deleted."""
        volumes.create(name, SIZE)
        with pytest.raises(VdiExists):
            volumes.create(name, SIZE)

        found = volumes.find(name)
        assert (found.info.name, found.info.size_bytes, found.info.snapshot) == (name, SIZE, False)
        assert found.info in [summary.info for summary in volumes.list()]
        volumes.delete(name)
        for missing in (volumes.find, volumes.open, volumes.delete):
            with pytest.raises(VdiNotFound):
                missing(name)

    def test_snapshots_are_asked_for(self, volumes: RemoteVolumes, name: str) -> None:
        """A snapshot that does not exist is another error than a volume that does not."""
        volumes.create(name, SIZE)

        for snapshot in ("monday", 77, ""):
            with pytest.raises(TagNotFound):
                volumes.find(name, snapshot=snapshot)

    def test_grows(self, volumes: RemoteVolumes, name: str, disk: RemoteVolume) -> None:
        """A volume grows and never shrinks; an open volume shows the new size after ``refresh``."""
        with pytest.raises(InvalidParameters):
            disk.write(SIZE - 1, b"ab")
        volumes.grow(name, SIZE + MiB)
        volumes.grow(name, MiB)
        disk.refresh()

        assert disk.size_bytes == SIZE + MiB == volumes.find(name).info.size_bytes
        disk.write(SIZE - 1, b"ab")
        with pytest.raises(InvalidParameters):
            volumes.grow(name, 1 << 60)

    def test_in_use(self, volumes: RemoteVolumes, name: str, disk: RemoteVolume) -> None:
        """An open volume cannot be deleted."""
        with pytest.raises(VdiLocked):
            volumes.delete(name)

        disk.close()
        disk.close()
        volumes.delete(name)

    def test_threads(self, disk: RemoteVolume) -> None:
        """Any number of threads work with one open volume at once."""

        def work(number: int) -> bool:
            data = bytes([number]) * 4096
            for at in range(number * MiB, (number + 1) * MiB, 64 * 1024):
                disk.write(at, data)
            return bytes(disk.read(number * MiB, 4096)) == data

        with ThreadPoolExecutor(12) as threads:
            assert all(threads.map(work, range(1, 20)))

    def test_space(self, volumes: RemoteVolumes) -> None:
        """The free space is positive, and at most the total."""
        size, free = volumes.space()

        assert 0 < free <= size
