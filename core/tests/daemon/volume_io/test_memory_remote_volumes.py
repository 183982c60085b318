"""The volumes in memory for front ends outside of a sheep pass the kit of the real ones."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.kits.remote_volumes import RemoteVolumesKit

from sheepdog.errors import VdiExists
from sheepdog.testing.fakes import remote_volumes
from sheepdog.testing.fakes.remote_volumes import MemoryRemoteVolumes


class TestInMemory(RemoteVolumesKit):
    @pytest.fixture
    def volumes(self):
        return MemoryRemoteVolumes()


def pause_after(monkeypatch, owner, name):
    """Other threads run before the call returns."""
    real = getattr(owner, name)

    def call(*arguments):
        result = real(*arguments)
        time.sleep(0.02)
        return result

    monkeypatch.setattr(owner, name, call)


def test_concurrent_first_writes_share_the_object(monkeypatch):
    """No thread replaces the object that another one has just allocated and written."""
    volumes = MemoryRemoteVolumes()
    volumes.create("disk", 512)
    disk = volumes.open("disk")
    pause_after(monkeypatch, volumes, "objects")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(disk.write, range(4), [b"a", b"b", b"c", b"d"]))

    assert bytes(disk.read(0, 4)) == b"abcd"


def test_concurrent_creations_make_one_volume(monkeypatch):
    """All other threads learn that the name is taken."""
    volumes = MemoryRemoteVolumes()
    pause_after(monkeypatch, remote_volumes, "VolumeInfo")

    with ThreadPoolExecutor(4) as threads:
        tries = [threads.submit(volumes.create, "disk", 512) for _ in range(4)]

    assert len(volumes.list()) == 1
    assert sum(isinstance(one.exception(), VdiExists) for one in tries) == 3
