"""Traces of single requests, for front ends that export them to a tracing system."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Span:
    """The work of one node for one request. Ids and kinds are those of OpenTelemetry."""

    trace_id: int
    """128 bits, shared by all spans that one client request caused on any node."""

    span_id: int
    """64 bits."""

    parent_id: int
    """The parent span, which may be on another node; 0 for a client's request."""

    node: str
    """The sheep, as ``address:port``."""

    name: str
    server: bool
    """True if the span serves a request, and False if it waits for another node's response."""

    began_ns: int
    """Nanoseconds since 1970, as is the end."""

    ended_ns: int
    failed: bool = False
    attributes: Mapping[str, str | int] = field(default_factory=dict)


Told: TypeAlias = Callable[[Span], None]
"""Called on the event loop when a span has ended. Must return quickly and never raise."""

Trace: TypeAlias = Callable[[int, Told | None], None]
"""``trace(every, told)`` samples one in ``every`` client requests on average, and passes the spans to ``told``.

It also passes this node's spans of requests that other nodes sample. ``trace(0, None)`` stops tracing. Only the last
front end that called it receives spans.
"""


def nothing_traced(every: int, told: Told | None) -> None:
    """Traces nothing. It is the default where there is no node, as in tests."""
