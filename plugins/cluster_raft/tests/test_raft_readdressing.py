"""The directory of a stopped server follows new addresses."""

from contextlib import closing

import pytest

from sheepdog_cluster_raft.driver import RaftDriver
from sheepdog_cluster_raft.followed import write_followed
from sheepdog_cluster_raft.journal import DurableJournal, stored_voters
from sheepdog_cluster_raft.options import RaftOptions

OLD = [f"10.0.0.{host}:7100" for host in (1, 2, 3)]
NEW = [f"10.1.0.{host}:7100" for host in (1, 2, 3)]
MOVES = {f"10.0.0.{host}": f"10.1.0.{host}" for host in (1, 2, 3, 4)}


@pytest.fixture
def options(tmp_path):
    (tmp_path / "raft").mkdir()
    return RaftOptions((OLD[1],), "secret", directory=str(tmp_path / "raft"))


def append(directory, address, voters=()):
    """Returns the length of the log afterwards."""
    with closing(DurableJournal(directory, address, voters)) as journal:
        journal.add(b"\1", len(journal) + 1, 1)
        return len(journal)


@pytest.mark.parametrize("configured", ["10.0.0.1", "10.1.0.1"])
def test_a_voter_begins_again_once(options, tmp_path, configured):
    """It gets an empty log among the new addresses. A repetition must not make it forget what it has promised."""
    append(tmp_path / "raft", OLD[0], OLD)

    assert RaftDriver(options).readdress(configured, MOVES) == NEW
    assert list(stored_voters(options.directory, NEW[0]).addresses) == NEW
    assert append(tmp_path / "raft", NEW[0]) == 1
    for host in ("10.0.0.1", "10.1.0.1"):
        assert RaftDriver(options).readdress(host, MOVES) == NEW
    assert append(tmp_path / "raft", NEW[0]) == 2
    assert [path.name for path in tmp_path.iterdir()] == ["raft"]


@pytest.mark.parametrize(("moves", "length"), [({"10.0.0.2": "10.1.0.2"}, 1), ({"10.0.0.4": "10.1.0.4"}, 2)])
def test_a_voter_that_stays(options, tmp_path, moves, length):
    """It gives up its log only if another voter moves."""
    append(tmp_path / "raft", OLD[0], OLD)

    RaftDriver(options).readdress("10.0.0.1", moves)

    assert append(tmp_path / "raft", OLD[0]) == length


def test_a_former_voter(options, tmp_path):
    """It names the voters that it follows, and keeps no log that would stand in the way of a later vote."""
    append(tmp_path / "raft", "10.0.0.4:7100", OLD)
    write_followed(options, OLD)

    assert RaftDriver(options).readdress("10.0.0.4", MOVES) == NEW
    assert list((tmp_path / "raft").iterdir()) == []
