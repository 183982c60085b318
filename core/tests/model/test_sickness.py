"""Which timings make a node sick, and which are false alarms."""

import pytest

from sheepdog.model.sickness import ANSWERS, BUSY_PER_S, FLUSHES, Timings, symptoms

FLASH = Timings([0.001] * 8, [0.002] * 8, "/flash")
SLOW_DISK = FLASH._replace(flushes_s=[2.0] * 8, disk="/slow")
LOSSY = FLASH._replace(answers_s=[0.001] * 5 + [0.2, 0.2, 0.6])  # most packets arrive, and TCP resends the others
STARVED = Timings([1.0] * 8, [1.1] * 8)


@pytest.mark.parametrize(
    ("timings", "found"),
    [
        pytest.param([FLASH, FLASH, SLOW_DISK], {2: FLUSHES}, id="a slow disk"),
        pytest.param([FLASH, LOSSY, FLASH], {1: ANSWERS}, id="a lossy link"),
        pytest.param([FLASH, FLASH, STARVED], {2: ANSWERS}, id="no CPU time"),
        pytest.param([FLASH, FLASH, STARVED._replace(requests_per_s=BUSY_PER_S)], {}, id="a busy node"),
        pytest.param([FLASH, FLASH, STARVED._replace(guest_bytes_per_s=8 << 20)], {}, id="a guest with large requests"),
        pytest.param([FLASH, FLASH, Timings([], [1.1] * 8, "", 30, 8 << 20)], {}, id="that guest's node probes itself"),
        pytest.param(
            [FLASH, FLASH, SLOW_DISK._replace(guest_bytes_per_s=4 << 20)], {2: FLUSHES}, id="slow for its work"
        ),
        pytest.param([FLASH, FLASH, FLASH._replace(flushes_s=[0.2] * 8)], {}, id="a spinning disk beside flash"),
        pytest.param([FLASH, SLOW_DISK, SLOW_DISK], {}, id="most are slow"),
        pytest.param([FLASH._replace(answers_s=[]), LOSSY, LOSSY], {}, id="the prober's own link"),
        pytest.param([SLOW_DISK], {}, id="nothing to compare with"),
    ],
)
def test_symptoms(timings, found):
    """Only a node that is slow by itself, and not for its load, is named."""
    nodes = dict(enumerate(timings))

    assert {node: one.kind for node, one in symptoms(nodes, {node: node for node in nodes}).items()} == found


def test_nodes_of_one_host_do_not_excuse_each_other():
    """Each is compared with the other zones alone."""
    found = symptoms({0: FLASH, 1: SLOW_DISK, 2: SLOW_DISK}, {0: 0, 1: 1, 2: 1})

    assert list(found) == [1, 2]
    assert str(found[1]) == "flushes of /slow take 2000 ms there, and 2.0 ms on the other nodes"
