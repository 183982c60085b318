"""The C extensions give the right results while several threads share their arguments.

These calls release the interpreter's lock. The environment ``sanitizers`` also runs them under ThreadSanitizer.
"""

import os
from array import array
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from sheepdog.encryption import sectors
from sheepdog.toolkit import block_sums, stripes
from sheepdog.toolkit.filestore.open_files import native, new_ticket

THREADS, BLOCK = 4, 4096
DATA = os.urandom(1 << 20)


def together(work):
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(work, range(8 * THREADS)))


def ticket_of(path):
    if not (ticket := new_ticket(str(path), os.open(path, os.O_RDWR))):
        pytest.skip("files do not stay open on this file system")
    return ticket


def test_transfers(tmp_path):
    """Each thread writes and reads its own part of one open file."""
    (path := tmp_path / "file").write_bytes(bytes(len(DATA)))
    ticket = ticket_of(path)

    def work(number):
        at, buffer = 3 * number * BLOCK, bytearray(3 * BLOCK)
        one, two, three = (DATA[at + part * BLOCK :][:BLOCK] for part in range(3))
        assert native.write_cached(ticket, one, at, None)
        assert native.write_parts(((ticket, at + BLOCK, two),), True) == 1
        assert native.write_pieces(ticket.fd, three, at + 2 * BLOCK, 1000) == BLOCK
        assert native.read_parts(((ticket, at, 0, len(buffer)),), buffer)
        return buffer == one + two + three

    assert all(together(work))


def test_checksums():
    """All threads read the same blocks."""
    wanted = array("I", (block_sums.sum_of(DATA[at : at + BLOCK]) for at in range(0, len(DATA), BLOCK))).tobytes()

    assert set(together(lambda _: block_sums.packed_sums_of(DATA))) == {wanted}


def test_stripes():
    """All threads read the same stripes."""
    wanted = b"".join(DATA[at : at + BLOCK] for first in (0, BLOCK) for at in range(first, len(DATA), 2 * BLOCK))

    def work(_):
        stripes.gather_strips(target := memoryview(bytearray(len(DATA))), DATA, 2, BLOCK, len(DATA) // 2)
        return target == wanted

    assert all(together(work))


def test_encryption():
    """All threads use the same key."""
    cipher = sectors.SectorCipher(bytes(range(64)), BLOCK)
    found = set(together(lambda _: bytes(cipher.encrypt(BLOCK, DATA))))

    assert found == {bytes(cipher.encrypt(BLOCK, DATA))}


@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.sampled_from(["move away", "move back", "replace", "remove", "link"]), max_size=6))
def test_names_are_checked(tmp_path_factory, steps):
    """A transfer agrees with ``os.stat``, whatever happens to the file's name."""
    directory = tmp_path_factory.mktemp("names")
    (path := directory / "file").touch()
    ticket, other = ticket_of(path), directory / "other"
    for step in steps:
        if step == "move away" and os.path.lexists(path) and not path.is_symlink():
            path.rename(other)
        elif step == "move back" and other.exists():
            other.rename(path)
        elif step in ("replace", "remove", "link"):
            path.unlink(missing_ok=True)
            if step != "remove":
                path.touch() if step == "replace" else path.symlink_to(other)

        is_named = native.read_parts(((ticket, 0, 0, 0),), bytearray())
        assert is_named == (path.exists() and os.path.samestat(path.stat(), os.fstat(ticket.fd)))
