"""The permission checks that the current task's caller must still pass when its change takes effect.

A node authenticates a request on arrival, by what it knows then. But the request may wait for a long time, and a node
that was frozen does not know of a revocation. So the code that authenticates registers a check here, and the node
repeats it once the change has its place in the total order (``daemon.control.cluster.sequencer``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_CHECKS: ContextVar[tuple[Callable[[], object], ...]] = ContextVar("permits", default=())


@contextmanager
def requiring(check: Callable[[], object]) -> Iterator[None]:
    """Within the block, each change of the cluster first calls ``check()``, which refuses by raising."""
    outer = _CHECKS.set((*_CHECKS.get(), check))
    try:
        yield
    finally:
        _CHECKS.reset(outer)


def confirm() -> None:
    """:raises SheepdogError: the caller has lost its permission."""
    for check in _CHECKS.get():
        check()
