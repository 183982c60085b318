"""The private parts of kazoo that the adapter replaces still do what it expects. No ZooKeeper is needed."""

from __future__ import annotations

import socket
import struct
from concurrent.futures import Future, wait

import pytest
from kazoo.client import KazooClient

from sheepdog_cluster_zk.library import adjust_connection

ADVICE = "kazoo has changed: compare sheepdog_cluster_zk/library.py with kazoo.protocol.connection"
PATIENCE_S = 20
SESSION_S = 600  # far beyond PATIENCE_S, so an attempt that ends in time was ended by the adapter


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_S)
        yield listener


@pytest.fixture
def client(listener):
    client = KazooClient(f"127.0.0.1:{listener.getsockname()[1]}", timeout=SESSION_S)
    assert all(hasattr(getattr(client, "_connection", None), name) for name in ("_connect", "_invoke")), ADVICE
    yield client
    listener.close()
    client.stop()
    client.close()


def test_granted_session_time(listener, client):
    """The adapter reports the session time that the server granted, not the one that was asked for."""
    granted = Future()
    adjust_connection(client, granted.set_result, lambda: PATIENCE_S)
    client.start_async()
    with listener.accept()[0] as connection:
        connection.recv(1024)
        answer = struct.pack("!iiqi16sB", 0, 9000, 1, 16, bytes(16), 0)  # version, milliseconds, session, password
        connection.sendall(struct.pack("!i", len(answer)) + answer)

        assert wait([granted], PATIENCE_S).done, ADVICE
        assert granted.result() == pytest.approx(9), ADVICE


def test_silent_server_is_given_up(listener, client):
    """Both the connect and the handshake get the adapter's time limit, so the client tries again long before expiry."""
    limits, create = [], client.handler.create_connection
    client.handler.create_connection = lambda *args, **options: (
        limits.append(options["timeout"]),
        create(*args, **options),
    )[1]
    adjust_connection(client, lambda _: None, lambda: 0.2)
    client.start_async()
    with listener.accept()[0]:
        try:
            listener.accept()[0].close()
        except TimeoutError:
            pytest.fail(ADVICE)

    assert set(limits) == {0.2}, ADVICE
