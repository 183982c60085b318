"""Ends a program quietly when the reader of its output has gone, as ``head`` does after its last line."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

EXIT_CLOSED_PIPE = 2  # as for any other local I/O error


@contextmanager
def quiet_on_closed_pipe() -> Iterator[None]:
    """Decorates the ``main`` of a program, which then exits with 2 and without a traceback if its pipe is closed."""
    try:
        try:
            yield
        except SystemExit:
            _flush()
            raise
        _flush()
    except BrokenPipeError:
        with suppress(OSError):
            sys.stderr.flush()
        # Otherwise Python would report the error again when it flushes at exit.
        for descriptor in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
        sys.exit(EXIT_CLOSED_PIPE)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:  # the program may have been started without it
            stream.flush()
