"""The timer behind deadlines and retries: quick while something happens in the sheep, slow while nothing does.

Many sheep on one machine would keep a core busy with looking for work that is not there. Whatever begins in a sheep
begins with a pass (see ``batcher``), so the first pass after a beat brings the next one forward.
"""

from __future__ import annotations

from typing import Final

import anyio

from sheepdog.daemon.data.runtime.batcher import Batcher

BEAT_S: Final = 0.05
REST_S: Final = 2.0  # the longest time between two beats


class Pulse:
    """Of one sheep."""

    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._active = False  # a pass began while the last beat was awaited

    async def beat(self, *, busy: bool) -> None:
        """It is time to look again. Called in turn with the looks, from one task.

        :param busy: something waits for time to pass, whether or not there are more passes.
        """
        active, self._active = self._active, False
        if not (busy or active):
            entered = anyio.Event()
            self._batcher.entered = entered.set
            with anyio.move_on_after(REST_S) as scope:
                await entered.wait()
            if scope.cancelled_caught:
                return
        self._batcher.entered = self._note_pass
        await anyio.sleep(BEAT_S)
        self._batcher.entered = None

    def _note_pass(self) -> None:
        self._active = True
