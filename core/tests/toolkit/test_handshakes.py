"""The limits on connections that have not authenticated."""

import anyio
import pytest

from sheepdog.api import Handshakes

pytestmark = pytest.mark.anyio


class Connection:
    def __init__(self, host):
        self.remote = f"{host}:1"
        self.aborted = anyio.Event()

    def abort(self):
        self.aborted.set()


async def test_time():
    """A connection that does not authenticate is aborted. One that did, earlier, is not."""
    handshakes, done, slow = Handshakes(timeout_s=0.01), Connection("a"), Connection("a")
    for connection in (done, slow):
        handshakes.begin(connection)
    handshakes.end(done)

    await slow.aborted.wait()

    assert not done.aborted.is_set() and not handshakes


async def test_flood_displaces_itself():
    """When there are too many, the host with the most loses its oldest, though another host has waited longer."""
    handshakes, connections = Handshakes(count_max=3), [Connection(host) for host in "abbbb"]
    for connection in connections:
        handshakes.begin(connection)

    assert [connection.aborted.is_set() for connection in connections] == [False, True, True, False, False]
    for connection in connections:
        handshakes.end(connection)
