"""What people write after ``--metrics``."""

import pytest

from sheepdog.api import ConfigError
from sheepdog_frontend_metrics.options import parse


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("9540", "127.0.0.1:9540"),
        (" 9540\n", "127.0.0.1:9540"),
        ("0.0.0.0:9540", "0.0.0.0:9540"),
        ("localhost:0", "localhost:0"),
        ("[::]:9540", "[::]:9540"),
    ],
)
def test_addresses(text, address):
    """The port listens only on loopback unless a host is named."""
    assert parse(text) == address


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "use [HOST:]PORT"),
        ("metrics", "use [HOST:]PORT"),
        ("70000", "use [HOST:]PORT"),
        ("٩٥٤٠", "use [HOST:]PORT"),
        (":9540", "0.0.0.0:9540 for all"),
        ("::1:9540", "[address]:port"),
        ("http://10.0.0.1:9540/metrics", "is not an address"),
    ],
)
def test_nonsense(text, told):
    """It says what to write instead."""
    with pytest.raises(ConfigError, match=r"^metrics: ") as caught:
        parse(text)
    assert told in str(caught.value)
