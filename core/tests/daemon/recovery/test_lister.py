"""Questions to the members of an epoch end with it."""

from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import anyio
import pytest

from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import NO_VACANCIES

pytestmark = pytest.mark.anyio


async def test_the_next_epoch_begins_at_once() -> None:
    """Two nodes die, one right after the other: the second is not asked for its objects for ever."""
    here, dead = (Node(NodeId.of("127.0.0.1", port), 128, port, 1 << 30) for port in (7000, 7001))
    state = SheepState(here)

    def members() -> Iterator[Node]:
        yield here
        yield dead
        state.install(epoch=3, ring=Ring((here,)))  # before those who ask have begun

    async def call(node: NodeId, request: object) -> None:
        raise TransportError("nobody is there")

    state.install(epoch=2, ring=SimpleNamespace(with_disks=members(), nodes=(here, dead), vacancies=NO_VACANCIES))
    lister = Lister(
        Mock(),
        state,
        Mock(),
        Mock(),
        SimpleNamespace(call=call),
        Mock(),
        Mock(),
        Mock(),
        None,
        lambda node, epoch: None,
    )

    with anyio.fail_after(30):
        assert await lister.others() is None
