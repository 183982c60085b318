"""Where the stripe unit is stored: it survives each encoding, and changes no byte for a volume without one."""

import zlib
from struct import pack

import pytest

from sheepdog.daemon.control.cluster.messages import pack_state, unpack_state
from sheepdog.model.anchors import pack_scheme, recorded_scheme
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.reshaping import Intent
from sheepdog.model.vdi_state import LockState, VdiState

CLASSIC, WITH_UNIT = CopyPolicy(3, 0x11), CopyPolicy(3, 0x11, 12)


@pytest.mark.parametrize("revision", [0, 9])
def test_in_the_inode(revision):
    """The record counts only in its own cluster, and for its own vid."""
    inode = bytes(644) + pack_scheme(7, 5, revision, 3, 0x11, 12)

    assert recorded_scheme(inode, 7, 5) == (revision, 3, 0x11, 12)
    assert recorded_scheme(inode, 8, 5) is recorded_scheme(inode, 7, 6) is None


def test_inode_without_a_unit():
    """The record is that of release 1.2."""
    checksum = zlib.crc32(pack("<QIIBB", 7, 5, 9, 3, 0x11))

    assert pack_scheme(7, 5, 9, 3, 0x11) == pack("<IBB2xI", 9, 3, 0x11, checksum)
    assert pack_scheme(7, 5, 0, 3, 0x11) == bytes(12) and recorded_scheme(bytes(700), 7, 5) is None


@pytest.mark.parametrize("lock_state", [LockState.UNLOCKED, LockState.SHARED])
def test_between_nodes(lock_state):
    """A locked volume has another encoding, which keeps the unit too."""
    state = VdiState(5, 3, True, copy_policy=0x11, lock_state=lock_state, anchor=0xFFFFFF, revision=9, unit_shift=12)

    assert unpack_state(pack_state(state)) == state


@pytest.mark.parametrize(
    ("former", "wanted", "text"),
    [
        (CLASSIC, WITH_UNIT, "0000000000010311 2:1 12"),
        (WITH_UNIT, CopyPolicy(2), "00000000000103110c 2"),
        (CopyPolicy(2), CLASSIC, "0000000000010200 2:1"),
    ],
)
def test_in_a_move(former, wanted, text):
    """A move knows both units, so that a cancellation restores the former one."""
    intent = Intent.unpack(text)

    assert Intent.new(1, wanted, former).pack() == text
    assert (intent.former, intent.redundancy, intent.returns) == (former, wanted, False)
