"""The C code of the io_uring queue reads what ``os.pread`` does."""

import errno
import os
import select
import tempfile
import threading
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepdog.daemon.data.runtime import _ring

ENTRIES = 8
DATA = os.urandom(20_000)
READS = st.tuples(st.booleans(), st.integers(0, 9000), st.integers(0, len(DATA) + 100))


def create():
    try:
        return _ring.create(ENTRIES)
    except OSError:
        pytest.skip("no io_uring here")


@contextmanager
def submitting(ring):
    thread = threading.Thread(target=_ring.submit, args=(ring,))
    thread.start()
    try:
        yield
    finally:
        _ring.stop(ring)
        thread.join()


def test_the_caller_starts_no_read():
    """The call that does may sleep until the disk answers, so only the thread in ``submit`` makes it."""
    ring, ready = create()
    with open(__file__, "rb") as file:
        _ring.start_reads(ring, ((file.fileno(), buffer := bytearray(3), 0, 7, None),))
        assert (_ring.reap(ring), buffer) == ([], bytes(3))
        with submitting(ring):
            select.select([ready], [], [])

    assert (_ring.reap(ring), buffer) == ([(7, 3)], b'"""')


@settings(deadline=None)
@given(st.lists(st.lists(READS, max_size=ENTRIES + 3), max_size=6))
def test_same_as_pread(batches):
    """Also for short reads and errors, with more reads than entries, and when the queues wrap around."""
    ring, ready = create()
    with submitting(ring), tempfile.NamedTemporaryFile(buffering=0) as file, open(file.name, "ab") as unreadable:
        file.write(DATA)
        for batch in batches:
            reads = tuple(
                ((file if readable else unreadable).fileno(), bytearray(length), offset, tag, None)
                for tag, (readable, length, offset) in enumerate(batch)
            )
            started, results = _ring.start_reads(ring, reads), []
            while len(results) < started:
                select.select([ready], [], [])
                results += _ring.reap(ring)

            assert min(len(reads), 1) <= started <= ENTRIES
            assert sorted(tag for tag, _ in results) == list(range(started))
            for tag, result in results:
                fd, buffer, offset, *_ = reads[tag]
                wanted = os.pread(fd, len(buffer), offset) if fd == file.fileno() else None
                assert result == (-errno.EBADF if wanted is None else len(wanted))
                assert buffer == (wanted or b"").ljust(len(buffer), b"\0")


@pytest.mark.parametrize("wrong", [(0, b"read-only", 0, 1, None), (0, bytearray(1)), None])
def test_wrong_read_starts_nothing(wrong):
    """Not even the valid reads before it, whose buffers the caller would not keep."""
    ring, ready = create()
    with open(__file__, "rb") as file, pytest.raises(TypeError):
        _ring.start_reads(ring, ((file.fileno(), bytearray(1), 0, 0, None), wrong))
    with submitting(ring), open(__file__, "rb") as file:
        _ring.start_reads(ring, ((file.fileno(), buffer := bytearray(1), 0, 5, None),))
        select.select([ready], [], [])

    assert (_ring.reap(ring), buffer) == ([(5, 1)], b'"')
