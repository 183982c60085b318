"""The scan that refuses a CBOR request before it is decoded."""

import cbor2
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.wire import bounded

SCALARS = st.none() | st.booleans() | st.integers(-(1 << 64), (1 << 64) - 1) | st.floats() | st.text() | st.binary()


def nested(depth):
    return b"\x81" * depth + b"\0"


def scan(data):
    return len(list(bounded.scan(data)))


@seed(1)
@given(st.dictionaries(st.text(), SCALARS | st.lists(st.lists(SCALARS, max_size=3), max_size=3), max_size=4))
def test_plain_values(value):
    """A plain value passes, and each shorter prefix of it does not."""
    data = cbor2.dumps(value)

    scan(data)

    for length in range(len(data)):
        with pytest.raises(ProtocolError):
            scan(data[:length])


@pytest.mark.parametrize(
    "data",
    [
        cbor2.dumps(1 << 40000),
        cbor2.dumps([[]], value_sharing=True),
        cbor2.dumps({(1, 2): 3}),
        cbor2.dumps({1, 2}),
        cbor2.dumps(cbor2.undefined),
        b"\x9f\xff",
        b"\x5b" + b"\xff" * 8,
    ],
    ids=["big number", "shared", "list as key", "set", "undefined", "indefinite", "endless bytes"],
)
def test_other_values(data):
    """What no command has is refused."""
    with pytest.raises(ProtocolError):
        scan(data)


def test_limits():
    """A value at a limit passes in many steps, and one beyond it is refused, also if it only announces its items."""
    scan(nested(bounded.DEPTH_MAX))
    scan(cbor2.dumps({"name": bytes(bounded.STRING_BYTES_MAX), "room": bytes(1 << 20)}))
    assert scan(cbor2.dumps([0] * (bounded.ITEMS_MAX - 1))) == bounded.ITEMS_MAX // bounded.STEP_ITEMS

    for data in (
        nested(bounded.DEPTH_MAX + 1),
        cbor2.dumps([0] * bounded.ITEMS_MAX),
        cbor2.dumps([[0] * 1000] * 100),
        cbor2.dumps({"room": b"", "name": [bytes(bounded.STRING_BYTES_MAX + 1)]}),
        b"\x9b" + b"\xff" * 8,
    ):
        with pytest.raises(InvalidParameters, match="at most"):
            scan(data)
