"""What a kind of job supplies to the runner, and what the runner gives to a step."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import anyio

from sheepdog.errors import InvalidParameters
from sheepdog.model.jobs import DONE, JobRecord, Outcome
from sheepdog.model.node import NodeId
from sheepdog.model.settings import Change


class Work(NamedTuple):
    """A job that the state of the cluster requires.

    :param target: as in ``JobRecord``.
    :param node: the node that runs it; ``None`` stands for the oldest member.
    :param due: when it may start, in seconds since 1970. Until then it waits, and can be followed and cancelled.
    :param goal: as in ``JobRecord``.
    :param volume: the present name of the volume that it works on, if its kind is ``of_volumes``.
    """

    id: str
    what: str
    target: str = ""
    node: NodeId | None = None
    due: float = 0.0
    goal: str = ""
    volume: bytes = b""


@dataclass(slots=True)
class Progress:
    """The progress of a job on the node that runs it."""

    done: int = 0
    total: int = 0
    running: bool = False
    obstacle: str = ""
    since: float = 0.0  # when the obstacle arose, by the event loop's clock
    failures: int = 0  # consecutive steps that met an obstacle
    cancelled: bool = False  # by the operator
    scope: anyio.CancelScope | None = None

    def report(self, done: int, total: int) -> None:
        if done > self.done:
            self.obstacle, self.failures = "", 0
        self.done, self.total = done, total

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Ends the block early if the job is cancelled, or moves to another node."""
        with anyio.CancelScope() as self.scope:
            if self.cancelled:
                self.scope.cancel()
            yield

    def interrupt(self) -> None:
        if self.scope is not None:
            self.scope.cancel()


class Kind:
    """One kind of job. Whether a job exists follows from the cluster's state, so a takeover needs no handover."""

    name: str
    at_once = 4
    """How many jobs one node runs at the same time. With 0 there are no steps, because recovery does the work."""
    pause_s_max = 4.0
    """The longest pause between two attempts while an obstacle lasts."""
    look_s = 0.0
    """The interval between two calls of ``look``; 0 if it is never called."""
    quiet = False
    """Whether a job is listed and recorded only while it has a problem, because there can be very many."""
    recurs = False
    """Whether each run has the same id, and is known only to the node that runs it."""
    of_volumes = False
    """Whether each job works on the volume with the name ``Work.volume`` and the id ``Work.target``.

    The details of that volume then list the job, and its tenant sees it.
    """
    postponable = False
    """Whether the work remains necessary, so that cancelling a job only postpones it.

    A step then stops when ``Jobs.is_postponed``.
    """

    async def look(self) -> None:
        """Finds the work that has become due. The runner of every member calls this periodically."""

    def wanted(self) -> Iterable[Work]:
        """All jobs that have not finished, also those that are not due yet."""
        return ()

    def find(self, number: str) -> Work | None:
        """The job of ``wanted`` that has this id."""
        return next((work for work in self.wanted() if work.id == number), None)

    def parts(self, number: str) -> list[Work]:
        """The wanted jobs for which an operator's id stands."""
        return [work] if (work := self.find(number)) else []

    async def step(self, work: Work, progress: Progress) -> Outcome | None:
        """Does part of the work, idempotently. The runner calls it while the job is wanted and has no outcome.

        :raises SheepdogError: an obstacle. The job waits and is tried again; any other exception makes it fail.
        """
        raise AssertionError(f"jobs of the kind '{self.name}' have no steps")

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        """The outcome of a job that is no longer wanted, if none was recorded."""
        return Outcome(DONE)

    async def cancel(self, number: str) -> None:
        """:raises InvalidParameters: such a job cannot be cancelled."""
        raise InvalidParameters(f"a job of the kind '{self.name}' cannot be cancelled")


class Records(Protocol):
    """The table of jobs. A command stores a job's row in the same change as its own rows."""

    @property
    def all(self) -> Mapping[str, JobRecord]:
        """The records by id."""

    def started(self, kind: str, work: Work) -> Change:
        """The change that records a new job."""

    def ended(self, kind: str, work: Work, outcome: Outcome) -> Change:
        """The change that records the outcome of a job."""


class Jobs(Protocol):
    """The runner of this node."""

    @property
    def records(self) -> Records:
        """What the cluster has recorded."""

    def add(self, kind: Kind) -> None:
        """Makes the runner run the jobs of this kind. Call it while the module is being loaded."""

    def wake(self) -> None:
        """Notifies the runner that the wanted jobs may have changed."""

    def leads(self) -> bool:
        """Whether this node runs the jobs that name no node."""

    def is_postponed(self, number: str) -> bool:
        """Whether an operator has cancelled a job of a ``postponable`` kind."""
