"""A daemon survives a broken invariant by logging it and failing one request. A simulation must not."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from sheepdog.errors import SheepdogError


class _Collector(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.first: BaseException | None = None

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if self.first is None and not isinstance(error, SheepdogError):
            self.first = error


@contextmanager
def raising_logged_bugs() -> Iterator[None]:
    """Raises the first unexpected exception that a sheep or a fake logged in the block, in place of any later one."""
    collector, loggers = _Collector(), [logging.getLogger(name) for name in ("sheepdog", "tests.support")]
    for logger in loggers:
        logger.addHandler(collector)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeHandler(collector)
        if collector.first is not None:
            raise collector.first
