"""Finds the errors and stalls that guests on healthy hosts must not see."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from .history import Kind, Request

CLEAN_STOP_LIMIT_S = 0.5
KILL_LIMIT_S = 2.0
STALL_LIMIT_S = 10.0


@dataclass(frozen=True, slots=True)
class Window:
    """The time from the injection of a fault until the cluster is healthy again."""

    name: str
    start: float
    end: float
    affected: tuple[int, ...]
    limit_s: float


@dataclass(frozen=True, slots=True)
class Delay:
    """For how long the test machine itself kept the sheep waiting."""

    cpu_s: float = 0.0
    disk_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a request on a healthy host went through."""

    request: Request
    fault: str
    limit_s: float
    delay: Delay

    @property
    def wait_s(self) -> float:
        return self.request.end - self.request.start

    @property
    def stall_s(self) -> float:
        """The part of the wait that the test machine does not account for."""
        if self.request.kind is Kind.IMAGE:
            return 0.0
        return max(0.0, self.wait_s - self.delay.cpu_s - self.delay.disk_s)

    @property
    def too_slow(self) -> bool:
        return self.stall_s > self.limit_s

    def timing(self) -> str:
        return (
            f"stall {self.stall_s:.2f} s, limit {self.limit_s:g} s (waited {self.wait_s:.2f} s; the machine held the "
            f"sheep up for {self.delay.cpu_s:.2f} s of CPU and {self.delay.disk_s:.2f} s of disk)"
        )


def outcomes(
    requests: Iterable[Request], windows: Sequence[Window], delay: Callable[[float, float], Delay]
) -> Iterator[Outcome]:
    """One for each finished request whose host was healthy from the request's start to its end."""
    for request in requests:
        during = [window for window in windows if window.start <= request.end and request.start <= window.end]
        if any(request.host in window.affected for window in during):
            continue
        window = max(during, key=lambda window: window.limit_s, default=None)
        fault, limit_s = (window.name, window.limit_s) if window is not None else ("no fault", STALL_LIMIT_S)
        if request.kind is Kind.OPEN:  # the tight limits are for the I/O of a running guest
            limit_s = max(limit_s, STALL_LIMIT_S)
        yield Outcome(request, fault, limit_s, delay(request.start, request.end))
