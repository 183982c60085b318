"""Passes the spans of a sheep to the OpenTelemetry SDK, which sends them. Needs the extra ``traces``."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags

from sheepdog.api import Span
from sheepdog_frontend_metrics.families import text

SILENCE_S: Final = 600.0  # between two warnings that the collector is gone

logger = logging.getLogger(__name__)


class Exporting:
    """Exports spans to one collector."""

    def __init__(self, endpoint: str, now: Callable[[], float]) -> None:
        logging.getLogger("opentelemetry").setLevel(logging.CRITICAL)  # it would fill the log; see below
        self._processor = BatchSpanProcessor(_Exporter(endpoint, now))
        self._scope = InstrumentationScope("sheepdog")
        self._resources: dict[str, Resource] = {}

    def send(self, span: Span) -> None:
        """Queues the span, or drops it if the queue is full."""
        resource = self._resources.get(span.node)
        if resource is None:
            words = {"service.name": "sheepdog", "service.instance.id": span.node}
            resource = self._resources[span.node] = Resource.create(words)
        self._processor.on_end(
            ReadableSpan(
                name=span.name,
                context=_context(span.trace_id, span.span_id, remote=False),
                parent=_context(span.trace_id, span.parent_id, remote=span.server) if span.parent_id else None,
                resource=resource,
                attributes=_attributes(span.attributes),
                kind=SpanKind.SERVER if span.server else SpanKind.CLIENT,
                status=Status(StatusCode.ERROR if span.failed else StatusCode.UNSET),
                start_time=span.began_ns,
                end_time=span.ended_ns,
                instrumentation_scope=self._scope,
            )
        )

    def end(self) -> None:
        """Sends the queued spans, if the collector accepts them. May block."""
        self._processor.shutdown()  # type: ignore[no-untyped-call]  # of the SDK


class _Exporter(SpanExporter):
    """The standard exporter, with a rate-limited one-line warning for failures. Runs on its own thread."""

    def __init__(self, endpoint: str, now: Callable[[], float]) -> None:
        self._exporter = OTLPSpanExporter(endpoint=endpoint)
        self._endpoint = endpoint
        self._now = now
        self._said = -SILENCE_S

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        try:
            result = self._exporter.export(spans)
        except Exception as error:  # from the libraries below; the thread must continue
            logger.debug("traces: %r", error)
            result = SpanExportResult.FAILURE
        if result is not SpanExportResult.SUCCESS and self._now() - self._said >= SILENCE_S:
            self._said = self._now()
            logger.warning("dropping traces: %s does not accept them", self._endpoint)
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()  # type: ignore[no-untyped-call]  # of the SDK


def _context(trace_id: int, span_id: int, *, remote: bool) -> SpanContext:
    return SpanContext(trace_id, span_id, remote, TraceFlags(TraceFlags.SAMPLED))


def _attributes(words: Mapping[str, str | int]) -> dict[str, str | int]:
    """Converts names to valid UTF-8, because the exporter accepts nothing else."""
    return {f"sheepdog.{key}": text(value) if isinstance(value, str) else value for key, value in words.items()}
