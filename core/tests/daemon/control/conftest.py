"""Every test of this directory runs on asyncio and on trio, the latter with a clock that jumps over waits.

A test that waits for seconds asks for that clock alone, with ``virtual_time`` of ``world.py``.
"""

import pytest
import trio.testing


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request):
    if request.param == "asyncio":
        return ("asyncio", {})
    return ("trio", {"clock": trio.testing.MockClock(autojump_threshold=0)})
