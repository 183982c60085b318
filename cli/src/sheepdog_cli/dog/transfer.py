"""Bulk transfers: worker threads, a progress bar on the terminal, and a row in ``dog cluster jobs``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from sheepdog.client.jobs import JobReporter
from sheepdog_cli.dog.output import Progress

WORKERS = 8
SHOW_S = 0.2
END_S = 2.0  # how long to wait for the other threads after an error


class Meter:
    """Tracks the progress of a transfer, for the progress bar and the job."""

    def __init__(self, job: JobReporter, *, data_on_stdout: bool = False) -> None:
        self._job = job
        self._data_on_stdout = data_on_stdout
        self._lock = threading.Lock()
        self._progress = Progress(0)

    @contextmanager
    def running(self, total: int) -> Iterator[None]:
        """Shows the progress of the work in the block, which has ``total`` bytes; 0 if that is unknown."""
        self._progress = Progress(total, data_on_stdout=self._data_on_stdout)
        self._job.done, self._job.total = 0, total
        try:
            yield
        finally:
            self.show()
            self._progress.end()

    def advance(self, amount: int) -> None:
        """Adds to the progress. Any thread may call this."""
        with self._lock:
            self._job.done += amount

    def show(self) -> None:
        self._progress.set(min(self._job.done, self._progress.total))

    def complete(self) -> None:
        """Sets the progress to the total, because no chunk accounts for trailing holes."""
        self._job.done = self._progress.total


def side_by_side[T](pieces: Iterator[T], work: Callable[[T], None], meter: Meter, *, workers: int = WORKERS) -> None:
    """Calls ``work`` for each piece, in several threads. Only one thread at a time advances ``pieces``.

    After an error or Ctrl-C no further piece is started, and the error is raised here.
    """
    lock = threading.Lock()
    stopped = threading.Event()
    errors: list[BaseException] = []

    def run() -> None:
        try:
            while True:
                with lock:
                    if stopped.is_set():
                        return
                    piece = next(pieces)
                work(piece)
        except StopIteration:
            pass
        except BaseException as error:
            errors.append(error)
            stopped.set()

    # Daemon threads, so that one that is blocked on a pipe cannot keep the process alive.
    threads = [threading.Thread(target=run, name="transfer", daemon=True) for _ in range(workers)]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            while thread.is_alive() and not errors:
                thread.join(SHOW_S)
                meter.show()
    finally:
        stopped.set()
        deadline = time.monotonic() + END_S
        for thread in threads:
            if thread.ident is not None:
                thread.join(max(deadline - time.monotonic(), 0))
    if errors:
        raise errors[0]
