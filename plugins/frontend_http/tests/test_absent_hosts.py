"""A request that needs a host that is away fails, and names that host."""

from types import SimpleNamespace

import pytest

from sheepdog.errors import StoreError
from sheepdog_frontend_http import s3, swift


@pytest.mark.parametrize("protocol", [s3, swift])
def test_the_message_names_the_hosts(protocol):
    """Nothing else of the cause reaches the client."""
    error, request = StoreError("internal words"), SimpleNamespace(method="GET", path=b"/b/k")
    assert str(protocol.refusal_for(error, request)).endswith("unavailable: please try again")

    error.absent = "the data may be on 10.0.0.2:7000, which is away"

    assert f"unavailable: {error.absent}; please try again" in str(protocol.refusal_for(error, request))
