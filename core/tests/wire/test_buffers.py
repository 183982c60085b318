"""Uninitialized buffers, which the caller fills."""

import pytest

from sheepdog.wire.buffers import SMALL_BYTES_MAX, new_buffer


@pytest.mark.parametrize("length", [0, 1, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1, 4 << 20])
def test_length(length):
    """It has the length that was asked for, and can be written to."""
    buffer = new_buffer(length)
    memoryview(buffer)[:] = b"\xa5" * length

    assert buffer == bytearray(b"\xa5") * length
