"""What the host denies is no damage: the store replaces nothing."""

import errno
import gc
import os
import resource
from contextlib import suppress

import pytest

from sheepdog.errors import SheepdogError, StoreDamaged, StoreError
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import inspection, salvage

from .helpers import BLOCK, create, key, thin_store

DATA = b"x" * BLOCK


@pytest.fixture
def disk(tmp_path):
    """Has one shard, which must be intact after the test."""
    store = thin_store(tmp_path / "disk")
    create(store, key(1, 0), DATA, durable=True)
    store.close()
    yield tmp_path / "disk"
    assert not list((tmp_path / "disk/packs").glob("damaged-*"))
    store = thin_store(tmp_path / "disk")
    assert get(store, key(1, 0)) == DATA
    store.close()


def test_too_few_descriptors(disk):
    """The start meets the limit at each of its steps in turn."""
    limits, opened = resource.getrlimit(resource.RLIMIT_NOFILE), []
    for spare in range(24):
        gc.collect()
        taken = [os.open("/", os.O_RDONLY) for _ in range(spare + 1)]
        for descriptor in taken:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (taken[-1], limits[1]))
        try:
            with suppress(SheepdogError, OSError):
                thin_store(disk).close()
                opened.append(spare)
                break
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    assert opened and opened[0] > 0


def test_too_little_memory(disk, monkeypatch):
    """SQLite reports that as it reports an absurd length in a damaged page."""

    def no_memory(error):
        def fail(*_, **__):
            raise error

        return fail

    with monkeypatch.context() as patch:
        patch.setattr(inspection, "connect", no_memory(MemoryError()))
        patch.setattr("mmap.mmap", no_memory(OSError(errno.ENOMEM, "no memory")))
        with pytest.raises(OSError, match="no memory"):
            salvage.prepare(str(disk / "packs"), expected=True, verify=True)


def test_pack_that_a_running_node_cannot_open(disk, monkeypatch):
    """The read fails, and no shard counts as lost."""
    store, real_open = thin_store(disk), os.open

    def deny(path, *arguments, **options):
        if str(path).endswith(".pack"):
            raise OSError(errno.EACCES, "denied")
        return real_open(path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        with pytest.raises(StoreError, match="denied") as raised:
            get(store, key(1, 0))

    assert not isinstance(raised.value, StoreDamaged) and not store.integrity.findings()
    store.close()
