"""Waiting for sockets: ``select.poll``, and asyncio's own event loop on top of it."""

import asyncio
import select
import selectors

import sniffio

from .kernel import kernel, sleep
from .sockets import getaddrinfo, ready

BUSY_TURNS = 16  # a thread that polls so often without waiting has used some time
BUSY_S_MAX = 0.005
LATE_MS, LATE_MS_MAX = 15, 45


class Poll:
    def __init__(self):
        self._wanted = {}  # endpoint -> its number and events
        self._endpoints = {}
        self._candidates = {}  # endpoints that may be ready
        self._thread = None
        self._interrupted = False
        self._turns = 0

    def register(self, number, events):
        endpoint = self._endpoints[number] = kernel.descriptors[number].endpoint
        endpoint.poller, self._wanted[endpoint], self._candidates[endpoint] = self, (number, events), None

    def unregister(self, number):
        endpoint = self._endpoints.pop(number)
        endpoint.poller = None
        del self._wanted[endpoint]
        self._candidates.pop(endpoint, None)

    def notify(self, endpoint):
        self._candidates[endpoint] = None
        self._wake()

    def interrupt(self):
        self._interrupted = True
        self._wake()

    def _wake(self):
        if self._thread is not None:
            self._thread.wake()
            self._thread = None

    def _ready(self):
        found = []
        for endpoint in list(self._candidates):
            number, wanted = self._wanted[endpoint]
            if not endpoint.closed and (events := ready(endpoint, wanted)):
                found.append((number, events))
            else:
                del self._candidates[endpoint]
        return found

    def poll(self, timeout_ms=None):
        found = self._ready() if self._candidates else []
        if found or timeout_ms == 0 or self._interrupted:
            self._turns += 1
            if self._turns % BUSY_TURNS:
                self._interrupted = False
                return found
            sleep(min(BUSY_S_MAX, self._turns * 2e-6))
        else:
            self._turns, self._thread = 0, kernel.current
            kernel.current.block(None if timeout_ms is None else timeout_ms / 1000 + 1e-6)
            self._thread = None
        self._interrupted = False
        return self._ready() if self._candidates else []


class LatePoll(Poll):
    """A thread that wakes again and again for nothing wakes late. That saves most of the ticks of a waiting voter."""

    _idle = 0

    def poll(self, timeout_ms=None):
        found = super().poll(timeout_ms and timeout_ms + min(self._idle * LATE_MS, LATE_MS_MAX))
        self._idle = 0 if found else self._idle + 1
        return found


class Selector(selectors._BaseSelectorImpl):
    def __init__(self):
        super().__init__()
        self.poller = Poll()

    def register(self, fileobj, events, data=None):
        key = super().register(fileobj, events, data)
        reads, writes = events & selectors.EVENT_READ, events & selectors.EVENT_WRITE
        self.poller.register(key.fd, (reads and select.POLLIN) | (writes and select.POLLOUT))
        return key

    def unregister(self, fileobj):
        key = super().unregister(fileobj)
        self.poller.unregister(key.fd)
        return key

    def select(self, timeout=None):
        found = []
        for number, events in self.poller.poll(None if timeout is None else 1000 * timeout):
            reads, writes = events & select.POLLIN, events & select.POLLOUT
            found.append(
                (self._fd_to_key[number], (reads and selectors.EVENT_READ) | (writes and selectors.EVENT_WRITE))
            )
        return found


class EventLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__(Selector())

    def _write_to_self(self):
        if self._selector is not None:
            self._selector.poller.interrupt()

    def _asyncgen_firstiter_hook(self, generator):
        """The hooks belong to the real thread, so this may be another loop's generator."""

    def _asyncgen_finalizer_hook(self, generator):
        if (loop := kernel.current and kernel.current.loop) is not None:
            loop.create_task(generator.aclose())

    async def getaddrinfo(self, host, port, **_):
        return getaddrinfo(host, port)

    def default_exception_handler(self, context):
        kernel.fail(context.get("exception") or AssertionError(context["message"]))


def run(function, *arguments, **_):
    """As ``anyio.run``."""
    sniffio.current_async_library_cvar.set("asyncio")
    loop = kernel.current.loop = EventLoop()
    loop.call_soon(kernel.set_loop, loop)
    try:
        return loop.run_until_complete(function(*arguments))
    finally:
        kernel.current.loop = None
        kernel.set_loop(None)
