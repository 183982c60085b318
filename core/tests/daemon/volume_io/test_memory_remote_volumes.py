"""The volumes in memory for front ends outside of a sheep pass the kit of the real ones."""

import pytest

from sheepdog.testing.fakes.remote_volumes import MemoryRemoteVolumes
from sheepdog.testing.kits.remote_volumes import RemoteVolumesKit


class TestInMemory(RemoteVolumesKit):
    @pytest.fixture
    def volumes(self):
        return MemoryRemoteVolumes()
