"""One request is followed through every sheep that works for it, and requests stay as they were for all others."""

from __future__ import annotations

import pytest
import trio
from tests.support.simulation.client import SimulatedClient
from tests.support.simulation.cluster import Simulation, simulate

from sheepdog.contracts.services import completed
from sheepdog.contracts.traces import Span
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.volume_io.tracing import TracedVolumes

MiB = 1 << 20
BLOCK = 4096


def shape(spans: list[Span], parent: int) -> list[tuple[str, object]]:
    """Names of spans with what belongs to them, which has to lie within their time."""
    found = []
    for span in spans:
        if span.parent_id == parent:
            assert all(
                span.began_ns <= inner.began_ns <= inner.ended_ns <= span.ended_ns
                for inner in spans
                if inner.parent_id == span.span_id
            )
            found.append((f"{'answers' if span.server else 'asks'} {span.name}", shape(spans, span.span_id)))
    return sorted(found)


@pytest.mark.parametrize("through", ["a volume", "the wire"])
def test_a_write(through: str) -> None:
    """A write is seen at its gateway, at the object's primary and at each other replica node, in one trace."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(4)
        await simulation.format(copies=3, shift=20)
        client = simulation.client("client")
        client.gateway = 0
        vid = await client.create_volume("disk", 16 * MiB)
        sheep = [node.sheep for node in simulation.nodes if node.sheep is not None]
        gateway = sheep[0]
        found: list[Span] = []
        for one in sheep:
            one._trace(1 if one is gateway else 1_000_000, found.append)
        ring = gateway.state.ring
        index = next(index for index in range(16) if gateway.state.me not in ring.holders(vid << 32 | index, 3))
        guest = await TracedVolumes(gateway.volumes, gateway.spans).open("disk")

        def write(done: object) -> None:
            with gateway.batcher:
                guest.write(index * MiB, b"x" * BLOCK, done)  # type: ignore[arg-type]  # of ``completed``

        await completed(write)  # makes the object
        await client.write(vid << 32 | index, 0, b"first")  # before this one a new client is announced to the primary
        await simulation.idle()
        found.clear()
        if through == "a volume":
            await completed(write)
        else:
            await client.write(vid << 32 | index, 0, b"x" * BLOCK)
        await simulation.idle()

        (root,) = [span for span in found if not span.parent_id]
        holder = ("asks WRITE_PEER", [("answers WRITE_PEER", [])])
        primary = [("answers FORWARD_WRITE", [holder, holder])]
        assert root.name == ("write" if through == "a volume" else "WRITE_OBJ")
        assert {span.trace_id for span in found} == {root.trace_id}
        assert shape(found, root.span_id) == [("asks FORWARD_WRITE", primary)]
        assert len({span.span_id for span in found}) == len(found)
        assert not any(span.failed for span in found)
        await guest.aclose()

    simulate(3, scenario)


@pytest.mark.slow
def test_order_that_goes_back_and_forth(monkeypatch: pytest.MonkeyPatch) -> None:
    """Several sheep bring changes of one object to the others for one request; each span has a number of its own."""
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1)
    monkeypatch.setattr(leases, "SHARED", 0)

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(4)
        await simulation.format(copies=3, shift=20)
        clients = [simulation.client(f"client{number}") for number in range(4)]
        for number, client in enumerate(clients):
            client.gateway = number
        vid = await clients[0].create_volume("disk", MiB)
        await clients[0].create(vid << 32, b"x")
        found: list[Span] = []
        for node in simulation.nodes:
            assert node.sheep is not None
            node.sheep._trace(1, found.append)

        async def work(client: SimulatedClient) -> None:
            for number in range(40):
                await client.write(vid << 32, number, b"y")

        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(work, client)
        await simulation.idle()

        assert len({span.trace_id for span in found}) >= 160
        assert len({(span.trace_id, span.span_id) for span in found}) == len(found)
        known = {span.span_id for span in found}
        assert all(span.parent_id in known for span in found if span.parent_id)

    simulate(1, scenario)
