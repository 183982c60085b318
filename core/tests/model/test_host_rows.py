"""The rows that the nodes of a host get in a table."""

from sheepdog.model.host_names import HostNames

FIRST = [f"10.0.0.1:{port}" for port in range(7000, 7004)]
NAMES = HostNames({**dict.fromkeys(FIRST, "ant"), "10.0.0.2:7000": "bee"})


def test_a_host_has_one_row():
    """While its workers are alike."""
    assert NAMES.rows(dict.fromkeys([*FIRST, "10.0.0.2:7000"], "up")) == {"ant": FIRST, "bee": ["10.0.0.2:7000"]}


def test_a_worker_that_differs_is_not_hidden():
    """No row has the name of the whole host then."""
    states = dict(zip(FIRST, ("up", "down", "up", "up"), strict=True))

    assert list(NAMES.rows(states)) == ["ant:7000", "ant:7001", "ant:7002-7003"]
