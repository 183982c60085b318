"""Stripes are split into shards and reassembled."""

import random
import sys

import pytest

from sheepdog.api import gather_strips, new_strips, scatter_strip
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.net import splicing

SHAPES = [(2, 256), (4, 128), (8, 64), (16, 32), (3, 5), (1, 1000)]


def rows_of(data, strips, width):
    starts = range(0, len(data), strips * width)
    return [b"".join(data[at + k * width : at + (k + 1) * width] for at in starts) for k in range(strips)]


@pytest.mark.parametrize(("strips", "width"), SHAPES)
@pytest.mark.parametrize("count", [0, 1, 3, 5, 1027])
@pytest.mark.parametrize("gap", [0, 7])
def test_gathered(strips, width, count, gap):
    """Each shard has its units in order, and the bytes around the shards are untouched."""
    data = random.Random(count).randbytes(count * strips * width)
    expected = b"." + (b"." * gap).join(rows_of(data, strips, width)) + b"."
    memory = memoryview(bytearray(b"." * len(expected)))

    gather_strips(memory[1:-1], data, strips, width, count * width + gap)

    assert memory == expected


@pytest.mark.parametrize(
    ("room", "length", "strips", "width", "distance"),
    [
        (15, 16, 2, 4, 8),
        (16, 16, 2, 4, 9),
        (16, 16, 2, 4, 7),
        (16, 16, 2, 4, -8),
        (16, 12, 2, 4, 8),
        (16, 15, 2, 4, 8),
        (16, 16, 0, 4, 8),
        (16, 16, 2, 0, 8),
        (16, 16, -2, -4, 8),
        (16, 16, 4, 4, sys.maxsize),
    ],
)
def test_what_does_not_fit(room, length, strips, width, distance):
    """A plugin's mistake is an error, and writes nowhere."""
    memory = memoryview(bytearray(64))

    with pytest.raises(ValueError, match="whole stripes are needed"):
        gather_strips(memory[24 : 24 + room], b"x" * length, strips, width, distance)

    assert not any(memory)


@pytest.mark.parametrize("way", [gather_strips, scatter_strip])
def test_read_only_target(way):
    """Bytes stay what they are."""
    target = memoryview(bytes(4))

    with pytest.raises(TypeError):
        way(target, b"ab", 1, 2, 2)

    assert not any(target)


@pytest.mark.parametrize(("strips", "width"), SHAPES)
@pytest.mark.parametrize("count", [0, 1, 1027])
def test_scattered(strips, width, count):
    """All rows give the stripes back, and nothing around them is touched."""
    data = random.Random(count).randbytes(count * strips * width)
    memory = memoryview(bytearray(len(data) + 2))

    for index, row in enumerate(rows_of(data, strips, width)):
        scatter_strip(memory[1:-1], row, index, strips, width)

    assert memory == b"\0" + data + b"\0"


@pytest.mark.parametrize(
    ("room", "length", "index", "width"),
    [(15, 8, 0, 4), (17, 8, 0, 4), (18, 9, 0, 4), (16, 12, 0, 4), (16, 8, 2, 4), (16, 8, -1, 4), (16, 8, 0, 0)],
)
def test_strip_that_does_not_fit(room, length, index, width):
    """Nothing is written beside the target, or in it."""
    memory = memoryview(bytearray(64))

    with pytest.raises(ValueError, match="whole stripes are needed"):
        scatter_strip(memory[24 : 24 + room], b"x" * length, index, 2, width)

    assert not any(memory)


@pytest.mark.parametrize("length", [1 << 20, 6 << 20, huge_pages.LENGTH_MAX + 1])
def test_memory_for_strips(length):
    """A buffer of any size can be sent without a copy, and is not reused while a part of it is in use."""
    whole = new_strips(length)
    assert len(whole) == length
    assert splicing.cut(whole) is not None
    part = whole[:4]
    part[:] = b"mine"
    del whole

    new_strips(length)[:4] = b"else"

    assert part == b"mine"
