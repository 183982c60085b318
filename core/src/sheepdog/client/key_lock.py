"""Lets one command at a time write a LUKS2 header.

A change takes several writes. Those of two commands, mixed, can leave a header whose key slots all are overwritten. The
lock is a setting that is changed by compare-and-swap. One that stays the same for ``STALE_S`` was left by a command
that was killed, and is taken over. Clocks are not compared.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.settings import KEY_LOCK, Change
from sheepdog.wire.results import Result

STALE_S = 30.0
POLL_S = 0.1


@contextmanager
def key_lock(call: Call, uuid: str) -> Iterator[Callable[[], None]]:
    """Holds the lock of the header with this UUID, unless the sheep has no settings that the caller may change.

    Yields a function that raises ``RequestError`` if another command has taken the lock over.
    """
    name, token = uuid.encode(), secrets.token_hex(8)

    def owner() -> tuple[int, str]:
        return orders.settings(call, KEY_LOCK, name).get(name, (0, ""))

    def acquire() -> bool:
        seen, deadline = None, 0.0
        while True:
            try:
                version, text = now = owner()
                if now != seen:
                    seen, deadline = now, time.monotonic() + STALE_S
                if not text or time.monotonic() >= deadline:
                    orders.change_settings(call, [Change(KEY_LOCK, name, token, version)])
                    return True
            except orders.SettingsUnknown:
                return False
            except RequestError as error:
                if error.result == Result.NOT_PERMITTED:
                    return False
                if error.result != Result.AGAIN:
                    raise
            time.sleep(POLL_S)

    def check() -> None:
        if locked and owner()[1] != token:
            raise RequestError("another command has taken over the keys", result=Result.AGAIN)

    try:
        locked = acquire()
        yield check
    finally:
        with suppress(SheepdogError):  # the next command takes the lock over
            version, text = owner()
            if text == token:
                orders.change_settings(call, [Change(KEY_LOCK, name, None, version)])
