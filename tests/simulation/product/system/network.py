"""TCP between the hosts: delays, blocked paths, retransmissions, keepalive and resets.

A connection holds back what a blocked path does not take, and tries again with growing pauses. A host without power
sends nothing, and resets its former connections once it is back. Send buffers have no limit.
"""

import errno
import socket
from collections import deque

from .kernel import Waiters, kernel

FIN = object()
LOOPBACK = "127.0.0.1"
RETRANSMIT_S, CONNECT_AGAIN_S, PAUSE_MAX_S = 0.2, 1.0, 30.0
GIVE_UP_S, CONNECT_S = 900.0, 127.0
KEEPALIVE, USER_TIMEOUT = (socket.SOL_SOCKET, socket.SO_KEEPALIVE), (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
PROBES = [(socket.IPPROTO_TCP, option) for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)]


class Network:
    """``rules`` has functions of the sending host, the receiving host and its port, which say whether to drop."""

    def __init__(self):
        self.hosts, self.listeners, self.connected = {}, {}, {}
        self.rules = []
        self.latency_s = (0.00005, 0.0005)
        self.splits = 0.02  # so many writes arrive in two parts
        self.next_port = 32768

    def passes(self, source, target, port):
        if target is None or not (source.powered and target.powered):
            return False
        return source is target or not (self.rules and any(rule(source, target, port) for rule in self.rules))

    def delay_s(self):
        least, most = self.latency_s
        return least + (most - least) * kernel.random.random()

    def probe_all(self):
        """Sends the keepalive probes that are due, from now on."""
        for endpoint in list(self.connected):
            endpoint.probe()
        kernel.after(1.0, self.probe_all)

    def forget(self, host):
        """The host has lost its power. Programs that the simulation moves elsewhere see a reset."""
        for endpoint in [one for one in self.connected if one.host is host]:
            endpoint.fail(errno.ECONNRESET)


network = Network()


class Endpoint:
    """One end of a connection."""

    def __init__(self, host):
        self.host, self.peer = host, None
        self.local = self.remote = None
        self.options = {}
        self.received = bytearray()
        self.backlog = None  # of a listener
        self.connecting = self.finished = self.closed = self.broken = False
        self.error = 0
        self.heard_s = kernel.now
        self.used_s = kernel.now  # when data last left or came
        self.poller, self.waiters = None, Waiters()
        self._outgoing = deque()
        self._arrives_s = 0.0
        self._stalled_s = None  # since when

    def notify(self):
        if self.poller is not None:
            self.poller.notify(self)
        if self.waiters:
            self.waiters.wake_all()

    def fail(self, code):
        if not self.broken:
            self.broken, self.connecting, self.error = True, False, code
            self._outgoing.clear()
            network.connected.pop(self, None)
            self.notify()

    # ---- connecting

    def dial(self, address, port):
        network.next_port += 1
        self.local = (LOOPBACK if address == LOOPBACK else self.host.address, network.next_port)
        self.remote, self.connecting = (address, port), True
        network.connected[self] = None
        kernel.after(network.delay_s(), self._arrive_at_listener, kernel.now, CONNECT_AGAIN_S)

    def _arrive_at_listener(self, began_s, pause_s):
        address, port = self.remote
        target = self.host if address == LOOPBACK else network.hosts.get(address)
        if self.closed or self.broken:
            return
        if not (network.passes(self.host, target, port) and network.passes(target, self.host, self.local[1])):
            if kernel.now - began_s > CONNECT_S:
                self.fail(errno.ETIMEDOUT)
            else:
                kernel.after(pause_s, self._arrive_at_listener, began_s, 2 * pause_s)
            return
        listeners = [one for one in network.listeners.get((target, port), ()) if one.local[0] in (address, "0.0.0.0")]
        if not listeners:
            self.fail(errno.ECONNREFUSED)
            return
        listener, self.peer = kernel.random.choice(listeners), Endpoint(target)
        self.peer.peer, self.peer.local, self.peer.remote = self, self.remote, self.local
        network.connected[self.peer] = None
        listener.backlog.append(self.peer)
        listener.notify()
        self.connecting, self.heard_s = False, kernel.now
        self.notify()

    # ---- sending

    def transmit(self, data):
        self.used_s = kernel.now
        if data is not FIN and len(data) > 1 and kernel.random.random() < network.splits:
            at = kernel.random.randrange(1, len(data))
            self._enqueue(data[:at])
            data = data[at:]
        self._enqueue(data)

    def _enqueue(self, data):
        self._arrives_s = max(self._arrives_s, kernel.now + network.delay_s())
        self._outgoing.append((self._arrives_s, data))
        if len(self._outgoing) == 1 and self._stalled_s is None:
            kernel.after(self._arrives_s - kernel.now, self._deliver, RETRANSMIT_S)

    def _paths(self):
        """Whether packets reach the peer, and whether its answers come back."""
        forth = network.passes(self.host, self.peer.host, self.remote[1])
        return forth, forth and network.passes(self.peer.host, self.host, self.local[1])

    def _deliver(self, pause_s):
        if self.broken:
            return
        peer, outgoing, (forth, back) = self.peer, self._outgoing, self._paths()
        if back and (peer.broken or peer.closed):
            self.fail(errno.ECONNRESET)
            return
        if back or (forth and self._stalled_s is None):
            while outgoing and outgoing[0][0] <= kernel.now + 1e-9:
                if (data := outgoing.popleft()[1]) is FIN:
                    peer.finished = True
                elif not peer.broken:
                    peer.received += data
                    peer.used_s = kernel.now
            peer.heard_s = kernel.now
            peer.notify()
        if back:
            self.heard_s, self._stalled_s = kernel.now, None
            if outgoing:
                kernel.after(outgoing[0][0] - kernel.now, self._deliver, RETRANSMIT_S)
            elif self.closed:
                network.connected.pop(self, None)
            return
        self._stalled_s = self._stalled_s or kernel.now
        left_s = self._stalled_s + (self.options.get(USER_TIMEOUT, 0) / 1000 or GIVE_UP_S) - kernel.now
        if left_s <= 1e-6:
            self.fail(errno.ETIMEDOUT)
        else:
            kernel.after(min(pause_s, left_s), self._deliver, min(2 * pause_s, PAUSE_MAX_S))

    def probe(self):
        if not self.options.get(KEEPALIVE) or self.peer is None or self._stalled_s is not None:
            return
        idle_s, interval_s, count = (self.options.get(*pair) for pair in zip(PROBES, (7200, 75, 9), strict=True))
        silent_s = kernel.now - self.heard_s
        if silent_s < idle_s:
            return
        if not self._paths()[1]:
            if silent_s > (self.options.get(USER_TIMEOUT, 0) / 1000 or idle_s + count * interval_s):
                self.fail(errno.ETIMEDOUT)
        elif self.peer.broken:
            self.fail(errno.ECONNRESET)
        else:
            self.heard_s = self.peer.heard_s = kernel.now

    def close(self):
        self.closed = True
        if self.backlog is not None:
            network.listeners.get((self.host, self.local[1]), [self]).remove(self)
            for waiting in self.backlog:
                waiting.abort()
        elif self.peer is None or self.received:
            self.abort()
        elif not self.broken:
            self.transmit(FIN)

    def abort(self):
        if self.peer is not None and not self.broken and self._paths()[0]:
            kernel.after(network.delay_s(), self.peer.fail, errno.ECONNRESET)
        self.fail(errno.ECONNRESET)
