"""Long work tells the cluster how far it is, from beginning to end."""

import cbor2
import pytest

from sheepdog.client import jobs
from sheepdog.client.connection import Response
from sheepdog.daemon.admin.jobs import JOBS_MAX, SILENT_S, Jobs
from sheepdog.errors import InvalidParameters, TransportError


class Clock:
    now = 1000.0

    def monotonic(self):
        return self.now

    def time(self):
        return self.now


def report(number, **more):
    return {"id": number, "what": "import", "who": "me", "unit": "bytes", "done": 1, "total": 2, **more}


@pytest.mark.anyio
async def test_what_a_sheep_hears():
    """Who ends is gone at once, who is silent after a while, and nobody can fill the memory."""
    clock = Clock()
    known = Jobs(clock)
    await known.order(report("a", seconds=5.0))
    await known.order(report("b"))
    assert [(job["id"], job["began"], job["done"]) for job in known.told()] == [("a", 995.0, 1), ("b", 1000.0, 1)]
    await known.order(report("b", ended=True))
    clock.now += SILENT_S / 2
    await known.order(report("c"))
    clock.now += SILENT_S / 2
    assert [job["id"] for job in known.told()] == ["c"]
    for number in range(JOBS_MAX - 1):
        await known.order(report(str(number)))
    with pytest.raises(InvalidParameters, match="jobs, which is the limit"):
        await known.order(report("one more"))
    with pytest.raises(InvalidParameters, match="no such what"):
        await known.order(report("c", what="x" * 10_000))


def test_reports(monkeypatch):
    """A cluster that does not answer does not disturb the work."""
    monkeypatch.setattr(jobs, "REPORT_S", 0.01)
    heard = []

    def call(opcode, *, body):
        heard.append(cbor2.loads(body))
        if len(heard) == 2:
            raise TransportError("no sheep")
        return Response(bytes(48), bytearray(cbor2.dumps({})))

    with jobs.Job(call, "copy", total=10) as job:
        while len(heard) < 4:
            job.done = len(heard)
    assert heard[0]["what"] == "copy"
    assert [heard[3]["done"], heard[3]["total"], heard[3]["ended"]] == [3, 10, False]
    assert heard[-1]["ended"]
