"""The advice of ``dog cluster df``."""

from unittest.mock import Mock

import pytest

from sheepdog.errors import InvalidParameters
from sheepdog.model.capacity import Balance, Capacity, NodeCapacity
from sheepdog_cli.dog import management
from sheepdog_cli.dog.cluster.capacity import show_capacity

UNEVEN = Capacity(
    redundancy="3", usable_bytes=1, available_bytes=1, provisioned_bytes=0, imbalance=0.5, largest_zone=(),
    rebuild_obstacle="", rebuild_fill=0.0, nodes=(NodeCapacity("10.0.0.1:7000", 1, 1.0, {"/disk": (1, 9)}),), silent=(),
)  # fmt: skip


@pytest.mark.parametrize(
    ("planned", "is_advised"),
    [(Balance(0.5, 0.1, False), True), (Balance(0.5, 0.5, False), False), (InvalidParameters("it is classic"), False)],
)
def test_balance_is_advised_only_if_it_gains(monkeypatch, capsys, planned, is_advised):
    """The command would otherwise decline."""
    api = Mock(**{"capacity.return_value": UNEVEN, "balance.side_effect": [planned]})
    monkeypatch.setattr(management, "cluster", lambda _: api)

    show_capacity(None)

    assert ("dog cluster balance" in capsys.readouterr().out) == is_advised
    api.balance.assert_called_once_with(dry_run=True)
