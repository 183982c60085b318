"""Reads of a shard whose blocks lie in many layers and packs."""

import os
import random

import pytest

from sheepdog.errors import StoreDamaged
from sheepdog.toolkit.filestore import open_files
from sheepdog_store_packs import files

from .helpers import BLOCK, create, key, packs, snapshot, thin_store

SIZE = 40 * BLOCK + 100
SNAPSHOTS = 12
HEAD = key(SNAPSHOTS + 1)


def layered(tmp_path, monkeypatch, filled):
    """Each generation has a pack of its own, and has changed or discarded a few blocks."""
    monkeypatch.setattr(files, "PACK_BYTES", 48 * BLOCK)
    monkeypatch.setattr(files, "GROWTH_BYTES", 48 * BLOCK)
    chance, store = random.Random(1), thin_store(tmp_path)
    content = bytearray(chance.randbytes(SIZE) if filled else SIZE)
    create(store, key(1), content)
    for vid in range(2, SNAPSHOTS + 2):
        snapshot(store, key(vid - 1), key(vid))
        at = chance.randrange(39) * BLOCK
        content[at : at + 5000] = data = chance.randbytes(5000) if vid % 4 else bytes(5000)
        if any(data):
            store.write(key(vid), data, offset_bytes=at, durable=False)
        else:
            store.discard(key(vid), offset_bytes=at, length_bytes=len(data), durable=False)
    store.upkeep()
    return store, content


@pytest.mark.parametrize("in_c", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize("filled", [True, False], ids=["full", "sparse"])
def test_any_range(tmp_path, monkeypatch, filled, in_c):
    """Aligned or not, from the page cache or from the disk, a read returns each block of its own layer."""
    if not in_c:
        monkeypatch.setattr(open_files.native, "identify", lambda fd: None)  # as on NFS
    store, content = layered(tmp_path, monkeypatch, filled)
    chance = random.Random(2)
    for round_ in range(60):
        for path in packs(tmp_path) if round_ % 2 else ():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        offset = chance.randrange(0, SIZE, chance.choice([1, BLOCK]))
        length = chance.randrange(1, SIZE)
        wanted = content[offset : offset + length]
        for read in (store.try_read_into, store.read_into):
            buffer = memoryview(bytearray(b"?" * length))
            count = read(HEAD, buffer, offset_bytes=offset)
            same = buffer[:count] == wanted if count is not None else read == store.try_read_into
            assert same, (read, offset, length)


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0)], ids=["removed", "truncated"])
def test_a_lost_layer_is_noticed(tmp_path, monkeypatch, damage):
    """Although the pack is still open, and the other layers are intact."""
    store, _ = layered(tmp_path, monkeypatch, filled=True)
    buffer = memoryview(bytearray(SIZE))
    store.read_into(HEAD, buffer, offset_bytes=0)
    damage(packs(tmp_path)[-1])

    assert store.try_read_into(HEAD, buffer, offset_bytes=0) is None
    with pytest.raises(StoreDamaged):
        store.read_into(HEAD, buffer, offset_bytes=0)


def test_one_call_reads_all_layers(tmp_path, monkeypatch):
    """The interpreter does not make a transfer for each run of blocks."""
    store, content = layered(tmp_path, monkeypatch, filled=True)
    monkeypatch.delattr(files.PackFiles, "read")
    buffer = bytearray(SIZE)
    store.read_into(HEAD, memoryview(buffer), offset_bytes=0)

    assert buffer == content
