"""The tests of this directory run on trio, with a clock that jumps over waits, so a busy machine cannot fail them.

The control plane calls only anyio. The files of ``ON_ASYNCIO`` also run on asyncio, as every test of a real sheep does.
A test there that waits for seconds asks for trio alone, with ``virtual_time`` of ``world.py``.
"""

from pathlib import Path

import pytest
from tests.support.simulation.virtual_time import VirtualClock

ON_ASYNCIO = {"test_messages.py", "test_one_sheep.py"}


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request):
    if request.param == "asyncio":
        return ("asyncio", {})
    return ("trio", {"clock": VirtualClock()})


def pytest_collection_modifyitems(items):
    here = Path(__file__).parent
    items[:] = [
        item
        for item in items
        if getattr(getattr(item, "callspec", None), "params", {}).get("anyio_backend") != "asyncio"
        or item.path.name in ON_ASYNCIO
        or item.path.parent != here
    ]
