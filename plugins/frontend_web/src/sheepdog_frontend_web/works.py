"""The operations that were started on the page, and their outcomes.

Each form carries a unique number, and its operation runs only when that number first arrives. A second click, a reload
or a resent request gets the same answer. An operation continues if the user closes the page.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Final

import anyio
import anyio.abc

from sheepdog.api import Clock, SheepdogError, audit
from sheepdog_frontend_web.access import WHO
from sheepdog_frontend_web.http import Refused

logger = logging.getLogger(__name__)

KEPT_MAX: Final = 1000
UNDER_WAY_MAX: Final = 16
PATIENCE_S: Final = 1.5  # most operations are done by then


@dataclass(slots=True)
class Outcome:
    """The result of an operation, for display.

    :param where: the page that shows it.
    :param again: fields of the form, to try once more.
    """

    text: str
    where: str = "/"
    done: bool = True
    again: dict[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Work:
    """One operation."""

    number: str
    title: str
    began: float
    ended: anyio.Event = field(default_factory=anyio.Event)
    outcome: Outcome | None = None


class Works:
    """The recent operations of one front end."""

    def __init__(self, clock: Clock, tasks: anyio.abc.TaskGroup) -> None:
        self._clock = clock
        self._tasks = tasks
        self._known: OrderedDict[str, Work] = OrderedDict()

    def get(self, number: str) -> Work | None:
        """The operation of the form with that number."""
        return self._known.get(number)

    async def order(
        self, number: str, who: str, title: str, carry_out: Callable[[], Awaitable[Outcome]], failed: Outcome
    ) -> Work:
        """Starts the form's operation unless it has been started. Waits for it for at most ``PATIENCE_S``.

        :param title: what is being done, for people.
        :param failed: the outcome of a refusal, which the reason is added to.
        :raises Refused: too many operations are running.
        """
        work = self._known.get(number)
        if work is None:
            if sum(known.outcome is None for known in self._known.values()) >= UNDER_WAY_MAX:
                raise Refused(503, "Too many operations are in progress. Nothing was changed: try again.")
            work = self._known[number] = Work(number, title, self._clock.monotonic())
            while len(self._known) > KEPT_MAX:
                self._known.popitem(last=False)
            self._tasks.start_soon(self._run, work, who, carry_out, failed)
        with anyio.move_on_after(PATIENCE_S):
            await work.ended.wait()
        return work

    async def _run(self, work: Work, who: str, carry_out: Callable[[], Awaitable[Outcome]], failed: Outcome) -> None:
        result = "interrupted"
        try:
            work.outcome = await carry_out()
            result = "ok"
            logger.info("web client %s: %s: done", who, work.title)
        except SheepdogError as error:
            result = str(error)
            work.outcome = replace(failed, text=f"{failed.text}: {error}", done=False)
            logger.info("web client %s: %s: %s", who, work.title, error)
        except Exception:  # an uncaught error would end the sheep
            work.outcome = replace(failed, text=f"{failed.text}: see the log of the sheep for details", done=False)
            logger.exception("web client %s: %s", who, work.title)
        finally:
            audit(WHO, who, work.title, result)
            work.ended.set()
