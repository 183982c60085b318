"""``sheep --traces``: what a collector gets from real sheep, and that they do not mind one that is gone."""

from __future__ import annotations

import gzip
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sheepdog.api import ConfigError
from sheepdog.client.volume import Volume
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.sheep import reserve_port
from sheepdog_frontend_metrics.traces import parse

MiB = 1 << 20


@pytest.mark.parametrize(
    ("text", "endpoint", "every"),
    [
        ("http://127.0.0.1:4318", "http://127.0.0.1:4318/v1/traces", 1000),
        ("https://traces.example/, every=5", "https://traces.example/v1/traces", 5),
        ("http://[::1]:4318/own/path,every=1", "http://[::1]:4318/own/path", 1),
    ],
)
def test_options(text, endpoint, every):
    """The path of the standard is added where none is given."""
    assert (parse(text).endpoint, parse(text).every) == (endpoint, every)


@pytest.mark.parametrize(
    "text", ["", "4318", "collector:4318", "http://", "http://c:x", "http://c,every=0", "http://c,5"]
)
def test_nonsense(text):
    """It says what to write instead."""
    with pytest.raises(ConfigError, match=r"traces"):
        parse(text)


class Collector(ThreadingHTTPServer):
    """Takes OTLP over HTTP, as the standard says: each span by its trace, with the sheep that told it."""

    def __init__(self):
        messages = pytest.importorskip("opentelemetry.proto.collector.trace.v1.trace_service_pb2")
        traces = self.traces = defaultdict(list)

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if self.headers.get("Content-Encoding") == "gzip":
                    body = gzip.decompress(body)
                for resource in messages.ExportTraceServiceRequest.FromString(body).resource_spans:
                    words = {one.key: one.value.string_value for one in resource.resource.attributes}
                    for scope in resource.scope_spans:
                        for span in scope.spans:
                            traces[span.trace_id].append((words["service.instance.id"], span))
                answer = messages.ExportTraceServiceResponse().SerializeToString()
                self.send_response(200)
                self.send_header("Content-Type", "application/x-protobuf")
                self.send_header("Content-Length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

            def log_message(self, *_):
                """Not in the output of the tests."""

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


@pytest.mark.slow
@pytest.mark.processes
def test_across_sheep(sheep_cluster, tmp_path, monkeypatch):
    """A write is one trace with spans of every sheep that has a copy; dog trace records it beside that."""
    with Collector() as collector:
        cluster = sheep_cluster(3, driver="local", redundancy="3", options=("--traces", f"{collector.url},every=1"))
        cluster.format("-z", "20")
        cluster.dog("vdi", "create", "disk", "4M")
        monkeypatch.setenv("TMPDIR", str(tmp_path))  # where dog keeps the record
        cluster.dog("trace", "enable", "graph")
        with cluster.connect(0) as connection:
            volume = Volume.open(connection.request, b"disk")
            for index in range(4):
                volume.write(index * MiB, b"x" * 4096)
                volume.write(index * MiB, b"y" * 4096)
        cluster.dog("trace", "disable", "graph")
        assert b"WRITE_OBJ() {" in cluster.dog("trace", "graph", "cat").stdout

        def writes():
            """Those of which every sheep has told its part."""
            return [
                spans for spans in list(collector.traces.values())
                if any(span.name == "WRITE_OBJ" and not span.parent_span_id for _, span in spans)
                and [span.name for _, span in spans].count("WRITE_PEER") >= 4  # asked and answered by two
            ]  # fmt: skip

        wait_until(lambda: len(writes()) >= 4, "the traces of writes", timeout_s=30)
        for spans in writes():
            known = {span.span_id for _, span in spans}
            assert len(known) == len(spans)
            assert all(span.parent_span_id in known for _, span in spans if span.parent_span_id)
            assert len({node for node, _ in spans}) == 3


@pytest.mark.slow
@pytest.mark.processes
def test_no_collector(sheep_cluster):
    """Without a collector, requests are served as usual, the log has one warning, and the sheep ends in time."""
    pytest.importorskip("opentelemetry.sdk")
    with reserve_port() as holder:
        url = f"http://127.0.0.1:{holder.getsockname()[1]}"
        cluster = sheep_cluster(1, driver="local", redundancy="1", options=("--traces", f"{url},every=1"))
        cluster.format("-z", "20")
        cluster.dog("vdi", "create", "disk", "4M")
        with cluster.connect(0) as connection:
            volume = Volume.open(connection.request, b"disk")
            for number in range(3000):
                volume.write(number % 256 * 4096, b"x" * 4096)
        log = cluster.sheep[0].log_path
        wait_until(lambda: b"dropping traces" in log.read_bytes(), "the log to say so", timeout_s=60)
        assert cluster.stop(0) == 0

    assert log.read_bytes().count(b"dropping traces") == 1
    assert b"Traceback" not in log.read_bytes()
