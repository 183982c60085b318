"""The voters know the last epoch of each node after an outage, or know that they do not."""

from __future__ import annotations

import errno
import os

import anyio
import pytest

from sheepdog.api import ConfigError, GroupMember, GroupState
from sheepdog.testing.kits.cluster import PATIENCE_S, kit_node
from sheepdog_cluster_raft import journal, server
from sheepdog_cluster_raft.driver import RaftDriver
from sheepdog_cluster_raft.log import epoch_entry, record_entry
from sheepdog_cluster_raft.options import RaftOptions

ABSENT = kit_node(1)


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def options(tmp_path, make_voters):
    """Of the only voter, which does not run."""
    voters = make_voters(tmp_path / "voters", 1)
    voters.stop(0)
    return voters.options(0)


def follower(options):
    return RaftDriver(RaftOptions(options.voters, "for tests", "none"))


async def until(condition):
    with anyio.fail_after(PATIENCE_S):
        while not condition():
            await anyio.sleep(0.02)


async def serve_together(options, *, snapshot=False):
    async with RaftDriver(options).join(kit_node(0), b"") as session:
        await session.record_epoch(7, 1)
        async with follower(options).join(ABSENT, b"") as other:
            await other.record_epoch(7, 2)
        if snapshot:
            log = session._running._log
            log.forceLogCompaction()
            await until(lambda: log.entries[0][1] > 3)


async def recorded(options):
    async with RaftDriver(options).join(kit_node(0), b"") as session:
        return session.recorded_epochs().get(ABSENT.id.text)


@pytest.mark.anyio
@pytest.mark.parametrize("snapshot", [False, True])
async def test_records_outlast_a_restart(options, snapshot):
    """The voter has no other source than its own log."""
    await serve_together(options, snapshot=snapshot)

    assert await recorded(options) == (7, 2)


@pytest.mark.anyio
@pytest.mark.parametrize("lost", [("journal",), ("journal", "latest"), ("journal", "latest", "complete")], ids=str)
async def test_voter_without_its_log(voters, lost):
    """Its join drops the records that the others have, also after it has got a log again, until it has served."""
    await anyio.to_thread.run_sync(voters.stop, 0)
    options = voters.options(0)
    await serve_together(options)
    for name in lost:
        os.unlink(f"{options.directory}/{name}")
    await anyio.to_thread.run_sync(voters.start, 0)
    await anyio.to_thread.run_sync(voters.stop, 0)

    assert await recorded(options) is None
    await serve_together(options)
    assert await recorded(options) == (7, 2)


@pytest.mark.anyio
async def test_power_loss_spares_the_file_latest(options, monkeypatch):
    """Without it, the voter would count as one that has lost its log. The later writes of the file need no flush."""
    flushed, fsync = [], os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: (flushed.append(os.readlink(f"/proc/self/fd/{file}")), fsync(file)))

    await serve_together(options)

    assert flushed.count(latest := f"{options.directory}/latest") == 1
    assert flushed[flushed.index(latest) + 1] == options.directory


@pytest.mark.anyio
async def test_a_failed_write_of_the_file_latest_is_repeated(options, monkeypatch):
    """The disk is full at first. The first write that succeeds is the one with the flush."""
    flushes, overwrite = [], journal.overwrite

    def full_at_first(path, data, *, flush):
        flushes.append(flush)
        if len(flushes) == 1:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        overwrite(path, data, flush=flush)

    monkeypatch.setattr(journal, "overwrite", full_at_first)

    async with RaftDriver(options).join(kit_node(0), b""):
        await until(lambda: len(flushes) > 1)

    assert flushes[:2] == [True, True]


@pytest.mark.anyio
async def test_late_and_missing_records(options):
    """A repeated entry does not lower a record, a forced start does, and the join of an older release drops it."""
    async with RaftDriver(options).join(kit_node(0), b"") as session:
        async with follower(options).join(ABSENT, b"") as other:
            await other.record_epoch(7, 4)
            await other.record_epoch(7, 5)
            await other._put(epoch_entry(other.id, 7, 4, (0, 0)))
            assert other.recorded_epochs()[ABSENT.id.text] == (7, 5)
            await other.record_epoch(7, 3)
            assert other.recorded_epochs()[ABSENT.id.text] == (7, 3)
        await session._put(record_entry(GroupState.join_record(GroupMember(bytes(16), ABSENT), b"")))

        assert ABSENT.id.text not in session.recorded_epochs()


@pytest.mark.anyio
async def test_vote_without_a_session(options):
    """A voter that is no member gives the others their quorum, and can join right afterwards."""
    driver = RaftDriver(options)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(driver.vote, kit_node(0))
        async with follower(options).join(ABSENT, b"") as session:
            assert session.state.view == (ABSENT,)
        tasks.cancel_scope.cancel()

    async with driver.join(kit_node(0), b"") as session:
        assert session.alive()


@pytest.mark.anyio
async def test_status_names_an_unconnected_voter(voters, monkeypatch):
    """Health compares that with the voters that run."""
    monkeypatch.setattr(server, "UNCONNECTED_S", 0.1)
    monkeypatch.setattr(server, "POLL_S", 0.05)
    await until(lambda: "unconnected" not in voters.servers[0].status())
    await anyio.to_thread.run_sync(voters.stop, 2)

    await until(lambda: voters.servers[0].status().get("unconnected") == voters.addresses[2])


def test_inaccessible_log(options, monkeypatch):
    """The voter says what is wrong, and does not advise to remove the log."""
    real_open = os.open

    def deny(path, *arguments, **more):
        if str(path).endswith("/journal"):
            raise OSError(errno.EACCES, "denied")
        return real_open(path, *arguments, **more)

    monkeypatch.setattr(os, "open", deny)
    with pytest.raises(ConfigError, match=r"journal: denied; give the user"):
        server.Server(options).start()
