"""Secrets are sent only over connections that no third party can read."""

import socket
from types import SimpleNamespace

import pytest

from sheepdog.client.connection import Connection


@pytest.mark.parametrize(
    ("family", "here", "there", "more", "private"),
    [
        (socket.AF_INET, "127.0.0.1", "127.0.0.1", {}, True),
        (socket.AF_INET, "10.0.0.1", "10.0.0.1", {}, True),
        (socket.AF_INET, "10.0.0.1", "10.0.0.2", {}, False),
        (socket.AF_INET6, "fe80::1", "fe80::2", {"cipher": lambda: None}, True),
        (socket.AF_UNIX, "", "", {}, True),
    ],
)
def test_private(family, here, there, more, private):
    """That is this host, by whatever address, and TLS."""
    stream = SimpleNamespace(
        family=family, getsockname=lambda: (here, 50000), getpeername=lambda: (there, 7000), **more
    )

    assert Connection("any:7000", connect=lambda address: stream).private is private
