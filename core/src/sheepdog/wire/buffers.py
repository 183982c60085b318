"""Allocates buffers without zeroing them, for callers that fill them at once.

``bytearray(length)`` writes zeros first. For a body of 4 MiB that takes 0.2 ms in each sheep that it passes through,
and only Python's C API can skip it.
"""

from __future__ import annotations

import ctypes
from typing import Final

SMALL_BYTES_MAX: Final = 32 * 1024  # up to this size, zeroing is faster than the ctypes call

_make = ctypes.pythonapi.PyByteArray_FromStringAndSize
_make.restype = ctypes.py_object
_make.argtypes = (ctypes.c_char_p, ctypes.c_ssize_t)


def new_buffer(length: int) -> bytearray:
    """Returns an uninitialised buffer. The caller must overwrite all of it before any other code reads it."""
    if length <= SMALL_BYTES_MAX:
        return bytearray(length)
    buffer: bytearray = _make(None, length)
    return buffer
