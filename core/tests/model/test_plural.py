"""Counts in messages agree with their nouns."""

import pytest

from sheepdog.model.plural import plural


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((1, "volume"), "1 volume"),
        ((0, "volume"), "0 volumes"),
        ((1200, "deleted volume"), "1200 deleted volumes"),
        ((2, "copy"), "2 copies"),
        ((2, "day"), "2 days"),
        ((3, "sheep"), "3 sheep"),
        ((1, "node is", "nodes are"), "1 node is"),
        ((2, "node is", "nodes are"), "2 nodes are"),
    ],
)
def test_forms(arguments, text):
    """Only a count of one takes the singular."""
    assert plural(*arguments) == text


def test_grouped():
    """Thousands are separated on request."""
    assert plural(1200, "volume", grouped=True) == "1,200 volumes"
