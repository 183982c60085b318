"""Buffers for large bodies are reused, but never while a view of them exists."""

import ctypes
from pathlib import Path

import pytest

from sheepdog.daemon.data.runtime.memory import give_back
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.huge_pages import KEPT_BYTES_MAX, LENGTH_MAX, PAGE_BYTES, take
from sheepdog.toolkit.net.splicing import cut

ENABLED = Path("/sys/kernel/mm/transparent_hugepage/enabled")


@pytest.fixture(autouse=True)
def nothing_kept():
    huge_pages.give_back()


def address(memory):
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


@pytest.mark.parametrize("length", [PAGE_BYTES, PAGE_BYTES + 1, LENGTH_MAX])
def test_whole_pages(length):
    """It has the length, begins with a page, and can be spliced."""
    memory = take(length)
    memory[:] = b"x" * length

    assert address(memory) % PAGE_BYTES == 0
    assert cut(memory) is not None


def test_other_lengths():
    """Small bodies would waste most of a page, and the largest are too rare to be kept."""
    assert (take(PAGE_BYTES - 1), take(LENGTH_MAX + 1)) == (None, None)


def test_used_again_after_the_last_view():
    """A view of a part is enough to hold it."""
    memory = take(PAGE_BYTES)
    first, part = address(memory), memory[5:9]
    del memory
    other = take(PAGE_BYTES)
    assert address(other) != first

    del part
    assert address(take(PAGE_BYTES)) == first


def test_only_so_much_is_kept():
    """And nothing by a sheep that rests."""
    count = KEPT_BYTES_MAX // LENGTH_MAX

    def marked():
        held = [take(LENGTH_MAX) for _ in range(2 * count)]
        found = sum(memory[0] for memory in held)
        for memory in held:
            memory[0] = 1
        return found

    assert (marked(), marked()) == (0, count)
    give_back()
    assert marked() == 0


def test_the_system_is_asked():
    """Where it has huge pages at all."""
    if not ENABLED.exists():
        pytest.skip("this kernel has no huge pages")
    memory = take(PAGE_BYTES)
    mapping = Path("/proc/self/smaps").read_text().partition(f"\n{address(memory):x}-")[2]

    assert "hg" in mapping.partition("VmFlags:")[2].splitlines()[0].split()


def test_spent_pages_are_not_used_again():
    """Until the last view has gone they keep their bytes."""
    memory = take(PAGE_BYTES)
    memory[:4] = b"data"
    huge_pages.spend(memory)
    assert memory[:4] == b"data"

    del memory
    assert take(PAGE_BYTES)[:4] == bytes(4)


def test_nothing_is_spent_without_huge_pages(monkeypatch):
    """A process that gets none finds that out, and takes them up again when there are some."""
    if not ENABLED.exists() or "[never]" in ENABLED.read_text():
        pytest.skip("this system gives no huge pages")
    monkeypatch.setattr(huge_pages, "_supply", huge_pages._Supply())
    prctl, no_huge_pages = ctypes.CDLL(None).prctl, 41
    prctl(no_huge_pages, 1, 0, 0, 0)
    try:
        assert huge_pages.take_to_spend(PAGE_BYTES) is None
    finally:
        prctl(no_huge_pages, 0, 0, 0, 0)

    assert any(huge_pages.take_to_spend(PAGE_BYTES) for _ in range(20 * huge_pages.TRIAL_EVERY))
