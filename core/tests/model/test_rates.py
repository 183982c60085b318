"""Limits as people type them."""

import pytest

from sheepdog.errors import ProtocolError
from sheepdog.model.rates import Rate, parse_bandwidth, parse_iops, parse_seconds, unpack_rate

MiB = 1 << 20


@pytest.mark.parametrize(
    ("parse", "text", "meant"),
    [
        (parse_iops, "500", 500), (parse_iops, " 20K", 20_000), (parse_iops, "none", 0), (parse_iops, "-5", None),
        (parse_iops, "many", None), (parse_iops, "", None),
        (parse_bandwidth, "50M", 50 * MiB), (parse_bandwidth, "50 MB/s", 50 * MiB),
        (parse_bandwidth, "1.5GiB/s", 1536 * MiB),
        (parse_bandwidth, "10MBps", 10 * MiB), (parse_bandwidth, "Unlimited", 0), (parse_bandwidth, "-5M", None),
        (parse_bandwidth, "fast", None),
        (parse_seconds, "10", 10), (parse_seconds, "10s", 10), (parse_seconds, "500 ms", 0.5),
        (parse_seconds, "2min", 120),
        (parse_seconds, "1.5H", 5400), (parse_seconds, "soon", None), (parse_seconds, "-1s", None),
    ],
)  # fmt: skip
def test_typed(parse, text, meant):
    """Units, letter case and blanks as people write them; what is no number is told from zero."""
    assert parse(text) == meant


def test_kept():
    """A setting says what was set; one that is not understood is no limit of zero."""
    rate = Rate(500, 50 * MiB, 10.0)
    assert unpack_rate(rate.pack()) == rate
    assert unpack_rate(None) == Rate()
    assert Rate().pack() is None
    with pytest.raises(ProtocolError, match="not a valid limit"):
        unpack_rate("{}")
    assert str(rate) == "500 requests/s, 50 MB/s, burst 10 s"
