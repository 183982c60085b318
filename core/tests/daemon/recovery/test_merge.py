"""Which content of a block wins after a crash of all nodes."""

from array import array
from itertools import permutations

import pytest

from sheepdog.contracts.store_interfaces import LoggedWrite
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, sum_of
from sheepdog.daemon.repair.recovery.transfer.merge import Replica, merge


def block(letter):
    return letter.encode() * BLOCK_BYTES


def replica(content, logged="", age=0, verified=True):
    """Its second block has that content, after these writes."""
    writes = [LoggedWrite(age, 1, array("I", [sum_of(block(letter))])) for letter in logged]
    return Replica(block("=") + block(content), writes, verified)


CASES = {
    "a later write": [replica("n", "on"), replica("o", "o")],
    "a later write against a majority": [replica("n", "on"), replica("o", "o"), replica("o", "o")],
    "three different ones": [replica("n", "abn"), replica("b", "ab"), replica("a", "a")],
    "a return to an earlier content": [replica("n", "non"), replica("o", "no")],
    "a log that begins later": [replica("n", "on"), replica("o", "abo")],
    "the only write": [replica("n", "n"), replica("o")],
    "a write that is more recent": [replica("n", "n", age=1), replica("o", "o", age=900)],
    "a majority that has emptied its logs": [replica("n"), replica("n"), replica("o", "o")],
    "a logged write that has not reached its block": [replica("n", "onx"), replica("o", "onx")],
    "a torn block": [replica("n", "n"), replica("t", "nx", verified=False)],
    "a verified block": [replica("n"), replica("t", verified=False)],
}


@pytest.mark.parametrize("case", CASES)
def test_the_newest_content_wins(case):
    """It makes no difference which node is the primary."""
    for replicas in permutations(CASES[case]):
        assert merge(replicas) == block("=") + block("n")


def test_the_primary_wins_without_any_evidence():
    """Its replica comes first."""
    assert merge([replica("p"), replica("o")]) == block("=") + block("p")
