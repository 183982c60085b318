"""Splits stripes into shards and reassembles them, which every erasure code needs besides its arithmetic.

Python has no strided copy of blocks larger than eight bytes. ``native/stripes.c`` has one, and so has the C interface
of the interpreter, which is the fallback without a compiler: ``PyBuffer_FromContiguous`` spreads bytes over any strided
array (stable since 3.11). It reads the stripes once, in order; its sibling ``ToContiguous`` would go through them for
each shard and copy everything twice. The way back is a slice assignment between two memoryviews whose items are whole
stripe units.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from types import TracebackType

from sheepdog.contracts.store import Buffer
from sheepdog.toolkit import huge_pages
from sheepdog.wire.buffers import new_buffer

_SSIZES = ctypes.POINTER(ctypes.c_ssize_t)


class _PyBuffer(ctypes.Structure):
    """``Py_buffer`` of the stable ABI."""

    _fields_ = (
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.c_void_p),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", _SSIZES),
        ("strides", _SSIZES),
        ("suboffsets", _SSIZES),
        ("internal", ctypes.c_void_p),
    )


_get_buffer = ctypes.pythonapi.PyObject_GetBuffer
_get_buffer.argtypes = [ctypes.py_object, ctypes.POINTER(_PyBuffer), ctypes.c_int]
_get_buffer.restype = ctypes.c_int
_release = ctypes.pythonapi.PyBuffer_Release
_release.argtypes = [ctypes.POINTER(_PyBuffer)]
_release.restype = None
_spread = ctypes.pythonapi.PyBuffer_FromContiguous
_spread.argtypes = [ctypes.POINTER(_PyBuffer), ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_char]
_spread.restype = ctypes.c_int
_view_of = ctypes.pythonapi.PyMemoryView_FromBuffer
_view_of.argtypes = [ctypes.POINTER(_PyBuffer)]
_view_of.restype = ctypes.py_object


class _Pinned:
    """The address of a contiguous buffer, read-only ones included, valid inside ``with``."""

    __slots__ = ("_view",)

    def __init__(self, data: Buffer) -> None:
        self._view = _PyBuffer()
        _get_buffer(data, ctypes.byref(self._view), 0)  # 0: PyBUF_SIMPLE; raises BufferError when not contiguous

    @property
    def address(self) -> int:
        return self._view.buf or 0

    def __enter__(self) -> _Pinned:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        _release(ctypes.byref(self._view))


def new_strips(length: int) -> memoryview:
    """Allocates an uninitialised buffer that is cheap to send. Overwrite all of it (since API 1.1)."""
    return huge_pages.take(length) or memoryview(new_buffer(length))


def gather_strips(target: memoryview, stripes: Buffer, strips: int, strip_bytes: int, distance: int) -> None:
    """Copies unit 0 of every stripe to the start of ``target``, then unit 1, and so on (since API 1.1).

    :param stripes: whole stripes of ``strips * strip_bytes`` bytes each.
    :param distance: the bytes from the start of one shard in ``target`` to the start of the next.
    :raises ValueError: the sizes do not fit together.
    """
    _gather(target, stripes, strips, strip_bytes, distance)


def _gather_by_interpreter(target: memoryview, stripes: Buffer, strips: int, strip_bytes: int, distance: int) -> None:
    total = len(stripes)
    _check(target, strips > 0 and strip_bytes > 0 and not total % (strips * strip_bytes))
    _check(target, total // strips <= min(distance, len(target) - (strips - 1) * distance))
    shape = (ctypes.c_ssize_t * 2)(total // (strips * strip_bytes), strips)
    strides = (ctypes.c_ssize_t * 2)(strip_bytes, distance)
    with _Pinned(stripes) as source, _Pinned(target) as whole:
        view = _PyBuffer(whole.address, None, total, strip_bytes, 0, 2, None, shape, strides, None, None)
        _spread(ctypes.byref(view), source.address, total, b"C")  # ctypes raises what the interpreter reports


def scatter_strip(target: memoryview, strip: Buffer, index: int, strips: int, strip_bytes: int) -> None:
    """Copies the units of one shard to their positions in the stripes of ``target`` (since API 1.1).

    ``strip`` is the shard's data, with one unit for each stripe of ``target``.

    :param target: whole stripes of ``strips * strip_bytes`` bytes, writable.
    :raises ValueError: the sizes do not fit together.
    """
    _scatter(target, strip, index, strips, strip_bytes)


def _scatter_by_interpreter(target: memoryview, strip: Buffer, index: int, strips: int, strip_bytes: int) -> None:
    total = len(strip)
    _check(
        target, 0 <= index < strips and strip_bytes > 0 and not total % strip_bytes and len(target) == total * strips
    )
    stripes = total // strip_bytes
    with _Pinned(strip) as source, _Pinned(target) as whole:
        places = _blocks(
            whole.address + index * strip_bytes, stripes, strip_bytes, strips * strip_bytes, readonly=False
        )
        places[:] = _blocks(source.address, stripes, strip_bytes, strip_bytes, readonly=True)


def _check(target: memoryview, fits: bool) -> None:
    if target.readonly:
        raise TypeError("the target is read-only")
    if not fits:
        raise ValueError("whole stripes are needed, and shards that fit them")


def _blocks(address: int, count: int, block_bytes: int, stride_bytes: int, *, readonly: bool) -> memoryview:
    """A strided array of blocks. Must not outlive the memory.

    The format says bytes while items are whole blocks: a slice assignment then checks that both sides have equal
    format and item size, and moves each item with one memcpy, whatever its size.
    """
    shape = (ctypes.c_ssize_t * 1)(count)
    strides = (ctypes.c_ssize_t * 1)(stride_bytes)
    view = _PyBuffer(
        address, None, count * block_bytes, block_bytes, int(readonly), 1, b"B", shape, strides, None, None
    )  # the memoryview copies shape and strides
    result: memoryview = _view_of(ctypes.byref(view))
    return result


_gather: Callable[[memoryview, Buffer, int, int, int], None]
_scatter: Callable[[memoryview, Buffer, int, int, int], None]
try:
    from sheepdog.toolkit._stripes import gather as _gather
    from sheepdog.toolkit._stripes import scatter as _scatter
except ImportError:  # there was no compiler, or the sources were copied from another kind of machine
    _gather, _scatter = _gather_by_interpreter, _scatter_by_interpreter
