"""What a node remembers of a disk that is away, and what it concludes when the disk is back."""

import json

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.repair.recovery.records.notes import Absence, FileNotes, read_progress
from sheepdog.model.ring import Ring
from sheepdog.toolkit.state_files import read_state_file, write_state_file

from ..recovery_world import world

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
async def made():
    """Four nodes with two replicas."""
    async with world(4, lambda number: MemoryStore(StoreOptions((f"/d{number}",)), MemoryMedium())) as made:
        made.sheep[0].recovery.shared.notes.progress.ctime = made.sheep[0].state.ctime
        yield made


async def test_each_shard_gets_its_own_last_epoch(made):
    """The disk has left in epoch 4, before the node had checked the store against the epochs 3 and 4."""
    full, absent = made.rings[1], made.sheep[3].node.id
    made.rings[2], made.rings[3], made.rings[4] = full, Ring([node for node in full.nodes if node.id != absent]), full
    kept, missed_3 = ShardKey(made.object_on(0, 1)), ShardKey(made.object_on(1, 2))

    epochs = await made.sheep[0].recovery.last_valid([kept, missed_3], Absence(last=4, retired=2))

    assert epochs == {kept: 4, missed_3: 2}


@pytest.mark.parametrize(("have_all", "lossy"), [(True, 3), (False, 5)])
async def test_a_disk_that_is_back_has_lost_nothing(made, have_all, lossy):
    """Otherwise the node's lack of a shard would never again prove that the object was not written then."""
    recovery = made.sheep[0].recovery
    progress = recovery.shared.notes.progress
    await recovery.disks_absent(3, {"/a": "first"})
    await recovery.disks_absent(5, {"/b": "second"})
    assert progress.lossy == 5

    await recovery.disks_in_use({"second", "third"}, have_all=have_all)

    assert progress.lossy == lossy and progress.absent.keys() == {"first"}


def test_an_absent_disk_outlasts_a_restart_and_a_downgrade(tmp_path):
    """Release 1.5 reads only ``lossy``. If it has written the file, the disk counts as lost."""
    notes, base = FileNotes(str(tmp_path)), str(tmp_path)
    notes.progress.clean_epoch, notes.progress.absent = 3, {"id": Absence(5, 4, lowered=[[4, 7, 1]])}
    notes.save()
    notes.close()
    assert read_progress(base) == notes.progress

    stored = json.loads(read_state_file(base, "recovery.state"))
    older = {key: value for key, value in stored.items() if key not in ("lost", "is_restored", "absent")}
    write_state_file(base, "recovery.state", json.dumps(older).encode())

    assert (read_progress(base).lossy, read_progress(base).unrestored_until) == (5, 5)


@pytest.mark.parametrize(("lacks_disks", "doubted"), [(True, 4), (False, 0)])
async def test_versions_on_absent_disks_stay_suspect(made, lacks_disks, doubted):
    """An epoch that becomes clean without those disks says nothing about them."""
    plane = made.sheep[0]
    plane.recovery.shared.progress.doubted, plane.state.lacks_disks = 4, lacks_disks

    for member in plane.state.ring.nodes:
        plane.recovery.completed(plane.state.epoch, member.id)

    assert plane.recovery.shared.progress.doubted == doubted
