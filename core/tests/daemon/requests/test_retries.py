"""Which failed attempts are repeated."""

import pytest

from sheepdog.daemon.data.requests.retries import MISSING_MAX, PATIENCE_S, RETRYABLE, Retries
from sheepdog.errors import ClusterUnavailable, SessionLost, StoreBusy, TransportError
from sheepdog.wire.results import Result


@pytest.mark.parametrize("result", [result for result in Result if result])
def test_each_result(result):
    """Any result of an outdated attempt is repeated; otherwise only those that say nothing about the data."""
    assert Retries(0).allow(result, 0, outdated=True)
    assert Retries(0).allow(result, 0, outdated=False) == (result in RETRYABLE)
    by_map = result in RETRYABLE or result in (Result.NO_OBJ, Result.READONLY)
    assert Retries(0).allow(result, 0, outdated=False, mapped=True) == by_map


@pytest.mark.parametrize("error", [ClusterUnavailable, SessionLost, StoreBusy, TransportError])
def test_errors_agree(error):
    """An error that calls itself retryable has a result code that is."""
    assert error.retryable and error.result in RETRYABLE


def test_limits_start_again_with_a_new_view():
    """A request fails only after its patience under one view."""
    retries = Retries(0)
    assert all(retries.allow(Result.NO_OBJ, 0, outdated=False, mapped=True) for _ in range(MISSING_MAX))
    assert not retries.allow(Result.NO_OBJ, 0, outdated=False, mapped=True)
    assert not retries.allow(Result.NETWORK_ERROR, PATIENCE_S + 1, outdated=False)

    assert retries.allow(Result.NETWORK_ERROR, PATIENCE_S + 1, outdated=True)

    assert retries.allow(Result.NETWORK_ERROR, 2 * PATIENCE_S, outdated=False)
    assert retries.allow(Result.NO_OBJ, 2 * PATIENCE_S, outdated=False, mapped=True)
