"""Checks the rules of Raft on the messages that leave each server.

A broken rule would only rarely reach a guest, because that takes a second fault at the right moment.
"""

from pysyncobj.tcp_connection import TcpConnection

from sheepdog_cluster_raft.journal import Frame, frames

from .hosts import BASE
from .system import files
from .system.kernel import kernel


class RaftWatch:
    def __init__(self, world):
        self._world = world
        self._leaders = {}
        send = TcpConnection.send

        def watched(connection, message):
            if isinstance(message, dict) and "type" in message:
                try:
                    self._check(kernel.current.process.host, message)
                except AssertionError as error:  # the server would catch it
                    kernel.fail(error)
            send(connection, message)

        TcpConnection.send = watched

    def _check(self, host, message):
        kind = message["type"]
        if kind == "append_entries":
            leader = self._leaders.setdefault(message["term"], host)
            assert leader is host, f"{leader.name} and {host.name} both lead in term {message['term']}"
            if "serialized" in message:
                kernel.marks["a leader sends its snapshot"] += 1
        elif kind in ("request_vote", "response_vote") and host.name not in self._world.damaged:
            kernel.marks["a vote"] += 1
            stored = files.find(f"{BASE}/raft/journal", host).read_durable()
            votes = [fields[1:] for fields, _ in frames(stored) if fields[0] == Frame.VOTE]
            is_stored = votes and votes[-1][0] == message["term"] and votes[-1][1] is not None
            assert is_stored, f"{host.name} votes in term {message['term']}, but has not stored that vote"
