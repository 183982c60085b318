"""The thread of the Raft server never waits for a name server."""

import socket
import threading
import time
from unittest.mock import Mock

import pysyncobj.dns_resolver
from pysyncobj import SyncObjConf
from pysyncobj.tcp_connection import CONNECTION_STATE

from sheepdog_cluster_raft.library import LibraryTransport, TCPNode


def test_slow_name_server(monkeypatch):
    """Ticks continue during a lookup and start no second one. The server connects when the answer has come."""
    may_answer, askers = threading.Event(), []

    def getaddrinfo(*_):
        askers.append(threading.current_thread())
        assert askers[-1] is not threading.main_thread()
        may_answer.wait(30)
        return [(socket.AF_INET, 0, 0, "", ("127.0.0.7", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(pysyncobj.dns_resolver, "_g_resolver", None)
    voter = TCPNode("voter.test:7100")
    transport = LibraryTransport(Mock(conf=SyncObjConf(), encryptor=None), None, [voter])
    connection = transport._connections[voter] = Mock(state=CONNECTION_STATE.DISCONNECTED)
    for _ in range(3):
        transport.tick()
    connection.connect.assert_not_called()

    may_answer.set()
    deadline = time.monotonic() + 30
    while not connection.connect.called and time.monotonic() < deadline:
        time.sleep(0.001)
        transport.tick()

    connection.connect.assert_called_once_with("127.0.0.7", 7100)
    assert len(askers) == 1
