"""Checks that nothing takes effect from a replaced connection or a client that has left (``requests/fencing.py``)."""

from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.volume_io.open_volumes import OpenVolume

from ..system.kernel import kernel
from . import hooks

UNNOTICED_S = 5.0  # a gateway trusts a client's last packet for 3 s, and a change may wait for 2 s before it asks again
NAME_BYTES = 18  # the address and the port at the beginning of a HELLO


class Departures:
    def __init__(self, watch):
        self._watch = watch
        self._connections = {}  # by receiver and sender, the last one that has named its sender
        self._ports = {}  # by client of a gateway, the port of the guest's connection
        hooks.after(Fences, "_hello", self._named)
        hooks.before(OpenVolume, "identify_client", self._identified)
        hooks.before(Gateway, "attempt", self._attempted)

    def _named(self, fences, connection, request):
        """An open connection serves whatever the network still delivers."""
        ends = fences, bytes(request.variant[:NAME_BYTES])
        former, self._connections[ends] = self._connections.get(ends), connection
        if former not in (None, connection):
            assert not former.open, (
                f"{self._watch.here().node.name} still serves a connection that a newer one replaces"
            )
            kernel.marks["a connection is replaced"] += 1

    def _identified(self, volume, remote, _):
        self._ports[volume._client] = int(remote.rpartition(":")[2])

    def _attempted(self, _, change):
        """A process that was stopped reads the requests of a client before the end of its connection."""
        left_s = self._watch.world.left_s.get(self._ports.get(change.client))
        if left_s is not None and change.client.is_open():
            process = kernel.current.process
            assert kernel.now < max(left_s, process.resumed_s) + UNNOTICED_S, (
                f"{process.name} changes {change.oid:016x} for a client that has left at {left_s:.6f}"
            )
