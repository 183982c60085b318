"""The adapter to kazoo's private parts: the only module that touches them.

The version has an upper bound, and ``tests/test_zookeeper_library.py`` fails when these parts change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def adjust_connection(client: Any, granted: Callable[[float], None], attempt_s: Callable[[], float]) -> None:
    """Adds two things for which kazoo has no option. Call it before the client starts. Any: kazoo is not typed.

    Kazoo does not report the session time that the ensemble granted; it is 3/2 of the read timeout that its connect
    returns. And kazoo waits a whole session time for a server that does not answer, be it switched off or just
    starting. By then the session is over, although the next server, or the next attempt, would have answered at once.

    :param granted: receives the session time in seconds after each connect, in kazoo's thread.
    :param attempt_s: how long to wait for one server while connecting.
    """
    connection, handler = client._connection, client.handler
    connect, invoke, create_connection = connection._connect, connection._invoke, handler.create_connection

    def noting(*args: Any) -> Any:  # Any: passed through
        read_timeout_ms, connect_timeout_ms = connect(*args)
        granted(read_timeout_ms * 1.5 / 1000)
        return read_timeout_ms, connect_timeout_ms

    def impatient(timeout_s: float, *args: Any, **options: Any) -> Any:  # Any: passed through
        return invoke(min(timeout_s, attempt_s()), *args, **options)

    def create(*args: Any, timeout: float, **options: Any) -> Any:  # Any: passed through
        return create_connection(*args, timeout=min(timeout, attempt_s()), **options)

    connection._connect, connection._invoke, handler.create_connection = noting, impatient, create
