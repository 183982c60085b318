"""A node whose disks respond leaves only if its worker threads make no progress."""

import anyio
import pytest

from sheepdog.daemon.data.storage import disk_watch
from sheepdog.daemon.data.storage.disk_labels import is_empty, some_files

pytestmark = pytest.mark.anyio
LIMIT_S = 0.2


async def test_stuck_workers(monkeypatch):
    """One long job is no reason. With all threads stuck, the node leaves until they continue."""
    monkeypatch.setattr(disk_watch, "LIMIT_S_MIN", LIMIT_S)
    stalls, left, returned = [0.0, 0.0, 1.0, 1.0, 1.0], [], anyio.Event()
    watch = disk_watch.DiskWatch(tuple, lambda: 1.0, LIMIT_S, lambda: stalls.pop(0) if stalls else 0.0)

    async def wait(able):
        await able()
        returned.set()

    def leave(reason, able):
        left.append((reason, len(stalls)))
        tasks.start_soon(wait, able)

    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch.run, leave)
            await returned.wait()
            tasks.cancel_scope.cancel()

    assert left == [("no worker thread has finished a job for 0 s", 2)] and not stalls


@pytest.mark.parametrize("name", sorted(disk_watch.PROBES))
def test_the_file_of_a_probe_is_no_content(tmp_path, name):
    """A power cut can leave it in the mount point of a disk that was pulled, which must still count as empty."""
    (tmp_path / name).write_bytes(b"?")

    assert is_empty(str(tmp_path)) and not some_files(str(tmp_path))
