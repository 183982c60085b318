"""The limits of a CBOR request, and a scan that enforces them before the request is decoded.

CBOR can describe much more than a management command needs: numbers of any length, values that contain themselves, and
millions of items in a few megabytes. The scan reads only the heads of the items, and builds nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.errors import InvalidParameters, ProtocolError

BYTES_MAX = 2 << 20
ITEMS_MAX = 65_536
DEPTH_MAX = 8
STRING_BYTES_MAX = 16 * 1024
LONG_FIELDS = (b"room", b"luks", b"runs")  # their strings are padding or data, and may be longer
STEP_ITEMS = 4096  # about 2 ms

_BYTES, _TEXT, _ARRAY, _MAP, _TAG, _SIMPLE = range(2, 8)  # the major types of RFC 8949; 0 and 1 are integers
_SIMPLE_VALUES = (20, 21, 22, 25, 26, 27)  # false, true, null, and the three sizes of floats


def check_length(length: int) -> None:
    """:raises InvalidParameters: a request of that many bytes is too long."""
    if length > BYTES_MAX:
        raise InvalidParameters(f"a management command has at most {BYTES_MAX} bytes, not {length}; split it")


def scan(data: bytes | bytearray | memoryview) -> Iterator[None]:
    """Checks that the data begins with one plain CBOR value. Yields after each step, so that the caller can pause.

    A plain value has no tags and no items of indefinite length, and the keys of its maps are strings or integers.

    :raises ProtocolError: it does not.
    :raises InvalidParameters: the value has too many items, or a string that is too long, or is nested too deeply.
    """
    at, end, count = 0, len(data), 0
    left, in_map = 1, False  # the items that the innermost container still lacks
    outer: list[tuple[int, bool]] = []
    long_allowed = False
    while left or outer:
        if not left:
            left, in_map = outer.pop()
            continue
        if at >= end:
            raise ProtocolError("the request ends in the middle of a CBOR value")
        major, size = divmod(data[at], 32)
        at += 1
        is_key = in_map and not left % 2
        if (
            major == _TAG
            or size > 27
            or (major == _SIMPLE and size not in _SIMPLE_VALUES)
            or (is_key and major > _TEXT)
        ):
            raise ProtocolError(f"byte {at - 1} of the request starts a CBOR item that no command has")
        if size >= 24:
            start, at = at, at + (1 << size - 24)
            size = int.from_bytes(data[start:at])
        left -= 1
        count += 1
        if major in (_BYTES, _TEXT):
            if is_key and len(outer) == 1:
                long_allowed = data[at : at + min(size, 8)] in LONG_FIELDS
            if size > STRING_BYTES_MAX and at + size <= end and not long_allowed:
                raise InvalidParameters(f"a string in a management command has at most {STRING_BYTES_MAX} bytes")
            at += size
        elif major in (_ARRAY, _MAP):
            outer.append((left, in_map))
            left, in_map = (2 * size, True) if major == _MAP else (size, False)
            if len(outer) > DEPTH_MAX:
                raise InvalidParameters(f"a management command is nested at most {DEPTH_MAX} levels deep")
        if count + left > ITEMS_MAX:
            raise InvalidParameters(f"a management command has at most {ITEMS_MAX} items; split it")
        if not count % STEP_ITEMS:
            yield
    if at > end:
        raise ProtocolError("the request ends in the middle of a CBOR value")
