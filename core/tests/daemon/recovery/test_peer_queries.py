"""The requests of recovery keep the encoding that released nodes send and expect."""

import cbor2
import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.repair.recovery import peer_queries as queries
from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.wire import bounded

KEYS = [ShardKey(5), ShardKey(6, 2)]
BATCH = {"epoch": 3, "keys": [[5, -1], [6, 2]]}


@pytest.mark.parametrize(
    ("query", "released"),
    [
        (queries.AllowanceQuery(), {"do": "allowance"}),
        (queries.RecordQuery(9, 2), {"do": "record", "ctime": 9, "since": 2}),
        (queries.ObjectsQuery(3, "n", 7), {"do": "objects", "epoch": 3, "number": "n", "after": 7}),
        (queries.LiveQuery(3, KEYS), {"do": "live", **BATCH}),
        (queries.SumsQuery(3, KEYS), {"do": "sums", **BATCH}),
        (queries.RelativeQuery(3, KEYS, 8), {"do": "relative", **BATCH, "field": 8}),
        (
            queries.ReplicasQuery(3, KEYS, 99, [b"", b"d"]),
            {"do": "replicas", **BATCH, "bytes": 99, "digests": [b"", b"d"]},
        ),
    ],
)
def test_encoding(query, released):
    """Each query has the bytes of release 1.3, and the receiver gets the same query from them."""
    unpack = queries.ObjectsQuery.unpack if isinstance(query, queries.ObjectsQuery) else queries.unpack

    assert cbor2.dumps(query.pack()) == cbor2.dumps(released)
    assert unpack(released) == query


@pytest.mark.parametrize(
    "query",
    [
        queries.ChangesQuery(2**63, 2**32 - 1, 2**64 - 1),
        queries.ChangedBlocksQuery(3, KEYS, [1, 2**4096 - 1]),
        queries.BadBlocksQuery(3, 2**64 - 1, -1, 2),
        queries.BlocksQuery(3, 2**64 - 1, 31, [2**20 - 1] * queries.BLOCKS_MAX),
    ],
)
def test_the_largest_values_pass_the_limits_of_a_request(query):
    """A node refuses CBOR tags, which a number of more than 64 bits would need."""
    body = cbor2.dumps(query.pack())

    assert not list(bounded.scan(body))
    assert queries.unpack(cbor2.loads(body)) == query


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"do": "later"}, InvalidParameters),
        ({"do": "record", "since": "1"}, ProtocolError),
        ({"do": "live", "keys": [[1, 32]]}, ProtocolError),
        ({"do": "live", "keys": [[1, 0]] * (queries.SHARDS_MAX + 1)}, ProtocolError),
    ],
)
def test_invalid_query(fields, error):
    """An unknown query, a field of another type and too many shards are refused."""
    with pytest.raises(error):
        queries.unpack(fields)
