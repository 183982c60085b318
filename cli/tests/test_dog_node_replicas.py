"""What ``dog node states`` says about the replicas of a member."""

import pytest

from sheepdog_cli.dog.node.replicas import described


@pytest.mark.parametrize(
    ("health", "text"),
    [
        ({"replicas": "serving"}, ""),
        ({"replicas": "", "recovery": {"awaited": {"b": 1}}}, ""),
        ({"standby": True}, "standby, waits for all members to catch up"),
        ({"replicas": "standby", "no_room": True}, "standby, waits for space on its disks"),
        ({"replicas": "serving", "recovery": {"awaited": {"b": 1}}}, "waits for the return of b"),
        (
            {"replicas": "serving", "recovery": {"active": True, "total": 3, "finished": 1}},
            "waits for 2 missing objects",
        ),
        ({"replicas": "last round"}, "last round, waits for the last changed blocks"),
    ],
)
def test_described(health, text):
    """A node that does not simply serve says why."""
    assert ", ".join(described("a", health).texts()) == text
