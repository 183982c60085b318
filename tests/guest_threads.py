"""Verifying guests in threads. Each has a volume of its own, and sends one request at a time over its ``Link``.

When a link breaks, the guest reconnects and sends again what was not acknowledged, as QEMU does. The guests run at
full speed only while the test waits for them, and for a moment afterwards, because that is when a fault strikes.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol, Self

from tests.support.verifying.guest import Guest

from sheepdog.client.volume import ObjectWriteError
from sheepdog.testing.processes.cluster import wait_until

HANG_S = 180.0
PAUSE_S = 0.05  # between the writes of a guest while the test is not waiting for it
HURRY_S = 0.25  # of full speed after a wait
LENGTHS = (1, 1, 8, 8, 8, 16, 128)  # of writes, in blocks
READ_BLOCKS = 128


class Worker:
    """Runs ``work`` in a thread at once. It must return soon after the event that it is given has been set."""

    def __init__(self, name: str, work: Callable[[threading.Event], None]) -> None:
        self.stopping = threading.Event()
        self.outcome: Future[None] = Future()
        threading.Thread(target=self._run, args=(work,), name=name, daemon=True).start()

    def stop(self, timeout_s: float | None = None) -> None:
        """Waits for the work to end, and raises what it raised."""
        self.stopping.set()
        self.outcome.result(timeout_s)

    def _run(self, work: Callable[[threading.Event], None]) -> None:
        try:
            work(self.stopping)
        except BaseException as error:
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(None)


class Link(Protocol):
    """The connection of a guest to its volume, in some protocol."""

    node: int
    breaks: tuple[type[Exception], ...]  # the errors after which the guest reconnects

    def reconnect(self) -> bool:
        """Makes one attempt, and returns whether it succeeded."""

    def write(self, offset: int, data: bytes) -> None: ...

    def read(self, offset: int, length: int) -> bytes | None:
        """Returns None if the node does not answer."""

    def close(self) -> None: ...


class RunningGuest:
    """Writes and reads at random places of a volume that is empty at first."""

    def __init__(self, name: str, size: int, link: Link, *, block_bytes: int = 512, seed: object = 0) -> None:
        self.name, self.size, self.link = name, size, link
        self.writes = 0  # acknowledged
        self.refused: list[int] = []  # the results of writes that failed for good
        self.breaks: list[Exception] = []  # why it had to reconnect
        self._guest = Guest(name=name, block_bytes=block_bytes)
        self._random = random.Random(f"{seed}/{name}")

    def step(self, stopping: threading.Event) -> None:
        """A write, and now and then a read of the same place or of another one."""
        count = self._random.choice(LENGTHS)
        first = self._place(count)
        self.write(first, count * self._guest.block_bytes, stopping)
        if (chance := self._random.random()) < 0.4:
            first, count = (first, count) if chance < 0.2 else (self._place(READ_BLOCKS), READ_BLOCKS)
            data = self.link.read(first * self._guest.block_bytes, count * self._guest.block_bytes)
            if data is not None:
                self.check(data, count * self._guest.block_bytes, first)

    def _place(self, count: int) -> int:
        return self._random.randrange(self.size // self._guest.block_bytes - count + 1)

    def write(self, first: int, length: int, stopping: threading.Event) -> None:
        change = self._guest.write(first, length)
        change.end(acknowledged=self._send(first * self._guest.block_bytes, change.data, stopping))

    def _send(self, offset: int, data: bytes, stopping: threading.Event) -> bool:
        while True:
            try:
                self.link.write(offset, data)
            except ObjectWriteError as error:
                self.refused.append(error.result)
                return False
            except self.link.breaks as error:
                self.breaks.append(error)
            else:
                self.writes += 1
                return True
            self.link.close()
            wait_until(lambda: stopping.is_set() or self.link.reconnect(), f"a node for {self.name}", timeout_s=HANG_S)
            if stopping.is_set():
                return False

    def check(self, data: bytes, length: int, first: int = 0) -> None:
        """Checks a read that began after the guest's last write had ended."""
        assert len(data) == length, f"a read of {self.name} returned {len(data)} bytes instead of {length}"
        try:
            self._guest.check(first, data, self._guest.history.now())
        except AssertionError as error:
            raise AssertionError(f"{self.name}, in blocks of {self._guest.block_bytes} bytes: {error}") from None


class GuestThreads:
    """The guests work during a ``with`` block, or from ``go_on`` to ``abandon``."""

    def __init__(self, guests: Sequence[RunningGuest], *, pause_s: float = PAUSE_S) -> None:
        self.guests = guests
        self._pause_s = pause_s
        self._hurry_until = 0.0
        self._workers: list[Worker] = []

    def __enter__(self) -> Self:
        self.go_on()
        return self

    def __exit__(self, *_: object) -> None:
        self.abandon()

    def go_on(self) -> None:
        self._workers = [Worker(one.name, lambda stopping, one=one: self._run(one, stopping)) for one in self.guests]

    def _run(self, guest: RunningGuest, stopping: threading.Event) -> None:
        while not stopping.wait(0 if time.monotonic() < self._hurry_until else self._pause_s):
            guest.step(stopping)

    def abandon(self) -> None:
        """Stops the guests. An unanswered write counts as failed."""
        workers, self._workers = self._workers, []
        for worker in workers:
            worker.stopping.set()
        for worker in workers:
            worker.outcome.exception(HANG_S)
        for worker in workers:
            worker.stop()

    def progress(self, writes: int = 5, *, but_of: Sequence[int] = (), timeout_s: float = 90.0) -> None:
        """Waits for that many more acknowledged writes of each guest, except for those on the nodes ``but_of``."""
        chosen = [guest for guest in self.guests if guest.link.node not in but_of]
        self._wait(chosen, lambda guest: guest.writes, writes, timeout_s)

    def answers(self, count: int, *, timeout_s: float = 90.0) -> None:
        """Waits until each guest has had that many more writes acknowledged or refused, so that none hangs."""
        self._wait(self.guests, lambda guest: guest.writes + len(guest.refused), count, timeout_s)

    def _wait(
        self, guests: Sequence[RunningGuest], count: Callable[[RunningGuest], int], more: int, timeout_s: float
    ) -> None:
        wanted = {guest: count(guest) + more for guest in guests}

        def reached() -> bool:
            self._hurry_until = time.monotonic() + HURRY_S
            for worker in self._workers:
                if worker.outcome.done():
                    worker.outcome.result()
            return all(count(guest) >= wanted[guest] for guest in guests)

        wait_until(reached, f"{more} more writes of {[guest.name for guest in guests]}", timeout_s=timeout_s)

    @property
    def writes(self) -> int:
        """Acknowledged so far."""
        return sum(guest.writes for guest in self.guests)
