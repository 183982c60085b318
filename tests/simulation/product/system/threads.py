"""The primitives of ``threading``. Its conditions, events and re-entrant locks are built on this ``Lock``."""

import asyncio

import anyio
import anyio.lowlevel

from .kernel import Waiters, kernel


class Lock:
    __slots__ = ("_locked", "_waiters")

    def __init__(self):
        self._locked, self._waiters = False, None

    def acquire(self, blocking=True, timeout=-1):
        if self._locked:
            if not blocking:
                return False
            if self._waiters is None:
                self._waiters = Waiters()
            if not self._waiters.wait_for(lambda: not self._locked, None if timeout < 0 else timeout):
                return False
        self._locked = True
        return True

    def release(self, *_):
        if not self._locked:
            raise RuntimeError("release unlocked lock")
        self._locked = False
        if self._waiters:
            self._waiters.wake_all()

    def locked(self):
        return self._locked

    __enter__, __exit__ = acquire, release


class ModuleLock:
    """Replaces a lock that a module has made when it was imported: each process has its own."""

    def __enter__(self):
        kernel.current.process.private.setdefault(self, Lock()).acquire()

    def __exit__(self, *_):
        kernel.current.process.private[self].release()


class Thread:
    def __init__(self, *, target, args=(), name=None, daemon=None):
        self.name, self.ident = name, None
        self._work, self._thread = (target, *args), None

    def start(self):
        self._thread = kernel.current.process.spawn(*self._work)
        self.ident = self._thread.ident

    def is_alive(self):
        return self._thread is not None and not self._thread.ended

    def join(self, timeout=None):
        self._thread.join(timeout)


def get_ident():
    return 0 if kernel.current is None else kernel.current.ident


async def run_sync(function, *arguments, abandon_on_cancel=False, limiter=None):
    """As ``anyio.to_thread.run_sync``, with a new thread for each call."""
    await anyio.lowlevel.checkpoint()
    loop, done, outcome = asyncio.get_running_loop(), anyio.Event(), []

    def work():
        try:
            outcome.append((function(*arguments), None))
        except Exception as error:
            outcome.append((None, error))
        if not loop.is_closed():
            loop.call_soon_threadsafe(done.set)

    kernel.current.process.spawn(work)
    with anyio.CancelScope(shield=not abandon_on_cancel):
        await done.wait()
    result, error = outcome[0]
    if error is not None:
        raise error
    return result
