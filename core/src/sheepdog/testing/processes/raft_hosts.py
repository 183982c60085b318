"""The Raft side of a cluster that grows as it does with ``sheep init`` and ``sheep join``.

The first host starts as the only voter. Every other host joins as a follower, and then gets a vote if the number of
hosts calls for one. The driver's timeouts are its defaults. The only difference to real hosts is that each sheep has a
Raft port of its own, because they may share an address.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import cbor2

from sheepdog.client.connection import Connection
from sheepdog.model.electorate import Electorate
from sheepdog.testing.processes.sheep import ClusterFailure
from sheepdog.toolkit.textfiles import write_text
from sheepdog.wire.extensions import DRIVER_REPLACE

ANSWER_BYTES_MAX = 4096


class RaftHosts:
    """Tracks the voters, and derives the ``sheep -c`` argument of each host from them.

    :param addresses: the Raft address of each host, in the order in which they join.
    :param secret: the file that the cluster's secret is written to.
    """

    def __init__(self, addresses: Sequence[str], secret: Path) -> None:
        write_text(str(secret), "for tests\n", mode=0o600)
        self._addresses = tuple(addresses)
        self._secret = secret
        self._voters = self._addresses[:1]

    def founding_spec(self) -> str:
        """The argument for the first start of the first host, which creates the Raft cluster."""
        return f"raft:{self._addresses[0]},password-file={self._secret}"

    def spec(self, index: int) -> str:
        """The argument for every other start. A host that has lost its directory never creates a second cluster."""
        own = self._addresses[index]
        peers = [voter for voter in self._voters if voter != own] or [own]
        return f"raft:{','.join(peers)},password-file={self._secret},self=none,listen={own}"

    def balance(self, connection: Connection, hosts: int) -> None:
        """Adds voters among the first ``hosts`` hosts, until there are as many as that number calls for.

        :raises ClusterFailure: the sheep behind ``connection`` refused to add a voter.
        """
        while (change := Electorate(self._voters, self._addresses[:hosts]).next_change()) is not None:
            body = cbor2.dumps([*change, bytes(ANSWER_BYTES_MAX)])  # an answer is never longer than its request
            response = connection.request(DRIVER_REPLACE, body=body)
            answer = cbor2.loads(response.body) if response.result == 0 else f"result {response.result:#x}"
            if "servers" not in answer:
                raise ClusterFailure(f"{change[1]} did not become a voter: {answer}")
            self._voters += (change[1],)
