"""Lets commands that have something to clean up treat SIGTERM and SIGHUP like Ctrl-C."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

SIGNALS = (signal.SIGTERM, signal.SIGHUP)


@contextmanager
def cleaning_up_on_signals() -> Iterator[None]:
    """Inside the block these signals raise ``KeyboardInterrupt``. After the block the process ends by the signal.

    A second signal ends it at once. One that is ignored, as under nohup, stays so.
    """
    main = threading.current_thread() is threading.main_thread()
    handled = [number for number in SIGNALS if main and signal.getsignal(number) is signal.SIG_DFL]
    received: list[int] = []

    def restore() -> None:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)

    def interrupt(number: int, frame: object) -> None:
        received.append(number)
        restore()
        raise KeyboardInterrupt

    for number in handled:
        signal.signal(number, interrupt)
    try:
        yield
    finally:
        restore()
        if received:
            with suppress(OSError):
                sys.stderr.flush()
            signal.raise_signal(received[0])
