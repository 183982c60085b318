"""The replacement of an erasure-coded block or attribute leaves the old content or the new, whichever node fails."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from sheepdog.daemon.data.objects.striped_undo import ShardUndo
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.errors import StoreFull
from sheepdog.model.ids import attribute_oid
from sheepdog.wire.results import Result

from .operations import run
from .outages import POLICY_2_1

LONG, SHORT = b"l" * 40_000, b"s" * 9000
ATTRIBUTE = attribute_oid(7, 7)


def refuse(faulty, index):
    """The node of that shard has no space."""
    create, write = Shards.create, ShardUndo.write

    def change(real, owner, key, *arguments, **options):
        if key.index == index:
            arguments[-1](Result.NO_SPACE, None)
        else:
            real(owner, key, *arguments, **options)

    faulty.setattr(Shards, "create", lambda *what, **how: change(create, *what, **how))
    faulty.setattr(ShardUndo, "write", lambda *what, **how: change(write, *what, **how))


@pytest.mark.parametrize("index", range(3))
@pytest.mark.parametrize(("old", "new"), [(LONG, SHORT), (SHORT, LONG)], ids=["shorter", "longer"])
@pytest.mark.parametrize("kind", ["block", "attribute"])
def test_one_node_is_full(monkeypatch, kind, old, new, index):
    """The shards never mix the two, and a later attempt leaves nothing of the old content."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(shift=20, copies=3, policy=POLICY_2_1)
        sheep = simulation.nodes[0].sheep
        create, read = partial(sheep.objects.create, ATTRIBUTE, 0), partial(sheep.objects.read, ATTRIBUTE, 0, len(LONG))
        if kind == "block":
            await sheep.hypervolumes.create("table")
            volume = await sheep.hypervolumes.open("table")
            create, read = partial(volume.create, 1), partial(volume.read, 1, 0, len(LONG))
        await create(old)

        with monkeypatch.context() as faulty, suppress(StoreFull):
            refuse(faulty, index)
            await create(new)
        await trio.sleep(10)
        assert bytes(await read()).rstrip(b"\0") == old

        await create(new)
        assert bytes(await read()).rstrip(b"\0") == new

    run(scenario, setup="init")
