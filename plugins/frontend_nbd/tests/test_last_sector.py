"""The padding of a volume whose size is no multiple of 512 bytes."""

from types import SimpleNamespace

import anyio
import pytest

from sheepdog.api import TransportError
from sheepdog_frontend_nbd import last_sector


@pytest.mark.anyio
@pytest.mark.parametrize("is_there", [True, False])
async def test_a_client_that_has_left_during_the_resize(monkeypatch, is_there):
    """Its padding is not written, because it may have written newer bytes through another node."""
    monkeypatch.setattr(last_sector, "CLIENT_S", 0.01)
    offsets, errors = [], []

    async def nothing(*_):
        pass

    def write(offset, _, done):
        offsets.append(offset)
        done(None, None)

    info = SimpleNamespace(name="disk", size_bytes=100)
    stored = SimpleNamespace(info=info, read_only=False, refresh=nothing, write=write, watch=lambda _: None)
    async with anyio.create_task_group() as tasks:
        volume = last_sector.padded(stored, nothing, tasks.start_soon)
        volume.watch(lambda: is_there)
        volume.write(0, b"x" * 512, lambda error, _: errors.append(type(error)))

    assert (offsets, errors) == (([0, 100], [type(None)]) if is_there else ([0], [TransportError]))
