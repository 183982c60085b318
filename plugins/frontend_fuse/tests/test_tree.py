"""The files of a mount, without the kernel: names, orders, and volumes with a file's manners."""

import errno
import os
import random
import stat
import threading
import time
from unittest.mock import Mock

import pytest

from sheepdog.api import InvalidParameters, OutsideContext, StoreFull, VdiLocked
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX
from sheepdog.testing.fakes.remote_volumes import MemoryRemoteVolumes
from sheepdog_frontend_fuse.errnos import errno_of
from sheepdog_frontend_fuse.handles import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from sheepdog_frontend_fuse.names import file_name, volume_name
from sheepdog_frontend_fuse.options import parse
from sheepdog_frontend_fuse.tree import Tree

MiB = 1024 * 1024


@pytest.fixture
def volumes():
    volumes = MemoryRemoteVolumes()
    volumes.create("alpha", 16 * MiB)
    return volumes


@pytest.fixture
def tree(volumes):
    return Tree(OutsideContext("/mnt", volumes, lambda words: " ".join(words).encode(), lambda: None), parse(""))


def read(handle, offset=0, length=64 * MiB):
    buffer = bytearray(length)
    return bytes(buffer[: handle.read_into(memoryview(buffer), offset)])


def refused(number, call, *arguments):
    with pytest.raises(OSError) as error:
        call(*arguments)
    assert error.value.errno == number, error.value


def test_what_there_is(tree):
    """The tree of the original, with the volumes and snapshots of the cluster in it."""
    assert {directory: list(tree.names(directory)) for directory in tree.names("")} == {
        "cluster": ["info"],
        "config": ["page_cache", "object_cache", "sheep_info"],
        "node": ["list", "info"],
        "snapshot": [],
        "vdi": ["list", "mount", "unmount"],
        "volume": ["alpha"],
    }
    assert read(tree.open("node/info", os.O_RDONLY)) == b"node info"
    assert read(tree.open("config/sheep_info", os.O_RDONLY)) == b"127.0.0.1:7000\n"
    refused(errno.ENOENT, tree.attributes, "volume/alpha/x")
    refused(errno.EACCES, tree.open, "cluster/info", os.O_WRONLY)


@pytest.mark.parametrize("name", ["s3", "s3/box", "s3/box/allocator", "http-users"])
def test_volumes_of_the_http_service_are_no_files(tree, volumes, name):
    """They can be neither listed, opened nor removed, unless vdi/mount is told their name."""
    volumes.create(name, 4 * MiB if name == "http-users" else HYPERVOLUME_BYTES_MAX)
    path = f"volume/{file_name(name)}"

    assert list(tree.names("volume")) == ["alpha"]
    refused(errno.ENOENT, tree.open, path, os.O_WRONLY)
    refused(errno.ENOENT, tree.remove, path)
    order = tree.open("vdi/mount", os.O_WRONLY)
    order.write(memoryview(f"{name}\n".encode()), 0)
    order.close()
    assert file_name(name) in tree.names("volume")


@pytest.mark.parametrize("name", ["a/b", "..", ".", "100%25", "%2F", "grün 1", "\udcff", "a%2fb", "%"])
def test_names(tree, volumes, name):
    """Whatever a volume is called, its file is found by the name that the directory shows."""
    volumes.create(name, MiB)
    shown = file_name(name)

    assert "/" not in shown and shown not in (".", "..") and volume_name(shown) == name
    assert shown in tree.names("volume")
    assert tree.attributes(f"volume/{shown}").size == MiB


def test_snapshots(tree, volumes):
    """They can be read and deleted; one whose tag would be misread goes by its id."""
    for tag in ("monday", "7", ""):
        volumes.snapshot("alpha", tag)

    assert tree.names("snapshot") == ["alpha@monday", "alpha@2", "alpha@3"]
    assert tree.attributes("snapshot/alpha@monday").mode == stat.S_IFREG | 0o400
    refused(errno.EROFS, tree.open, "snapshot/alpha@monday", os.O_RDWR)
    assert read(tree.open("snapshot/alpha@7", os.O_RDONLY)) == bytes(16 * MiB)
    tree.remove("snapshot/alpha@monday")
    assert tree.names("snapshot") == ["alpha@2", "alpha@3"]


def test_orders(tree, volumes):
    """Names written to vdi/mount and vdi/unmount show and hide volumes, however an editor ends its lines."""
    tree.open("vdi/unmount", os.O_WRONLY | os.O_TRUNC).write(memoryview(b"\xef\xbb\xbfalpha\r\n"), 0)
    assert tree.names("volume") == []
    refused(errno.ENOENT, tree.open, "volume/alpha", os.O_RDONLY)
    refused(errno.EINVAL, tree.open("vdi/unmount", os.O_WRONLY).write, memoryview(b"alpha\n"), 0)
    refused(errno.EINVAL, tree.open("vdi/mount", os.O_WRONLY).write, memoryview(b"beta\n"), 0)

    tree.open("vdi/mount", os.O_WRONLY).write(memoryview(b"alpha\n"), 0)
    assert tree.names("volume") == ["alpha"]

    tree.open("config/page_cache", os.O_WRONLY).write(memoryview(b"1\n"), 0)
    assert tree.open("volume/alpha", os.O_RDONLY).cached
    refused(errno.EINVAL, tree.open("config/page_cache", os.O_WRONLY).write, memoryview(b"yes\n"), 0)
    tree.open("config/sheep_info", os.O_WRONLY).write(memoryview(b"[::1]:7001\n"), 0)
    assert volumes.address == "[::1]:7001"
    refused(errno.EINVAL, tree.open("config/sheep_info", os.O_WRONLY).write, memoryview(b"somewhere\n"), 0)


def test_a_disk_keeps_its_size(tree):
    """Nothing is written behind the end; truncating makes it larger, or empties it, but never smaller."""
    handle = tree.open("volume/alpha", os.O_RDWR)
    handle.write(memoryview(b"data"), 16 * MiB - 4)
    refused(errno.ENOSPC, handle.write, memoryview(b"data"), 16 * MiB - 3)
    refused(errno.EPERM, handle.truncate, MiB)

    handle.truncate(20 * MiB)
    assert read(handle, 16 * MiB - 4, 8) == b"data" + bytes(4)
    handle.truncate(0)
    assert tree.attributes("volume/alpha").size == 20 * MiB
    assert read(handle) == bytes(20 * MiB)


def test_a_new_volume_grows(tree, volumes):
    """A newly created volume grows with what is written, and has a fixed size once it is closed."""
    data = os.urandom(9 * MiB + 5)
    handle = tree.create("volume/new")
    for at in range(0, len(data), 100_000):
        handle.write(memoryview(data)[at : at + 100_000], at)
    handle.write(memoryview(b"end"), 10 * MiB)
    assert handle.size() == 10 * MiB + 3
    handle.flush()
    handle.close()

    assert volumes.find("new").info.size_bytes == 10 * MiB + 3
    again = tree.open("volume/new", os.O_RDWR)
    assert read(again) == data + bytes(MiB - 5) + b"end"
    refused(errno.ENOSPC, again.write, memoryview(b"x"), 10 * MiB + 3)


def test_copies_with_holes(tree):
    """What is left out of a copy reads as zeros; what lies behind the copy stays."""
    tree.open("volume/alpha", os.O_RDWR).write(memoryview(b"x" * 16 * MiB), 0)
    copy = tree.open("volume/alpha", os.O_WRONLY | os.O_TRUNC)
    copy.write(memoryview(b"a" * MiB), 0)
    copy.write(memoryview(b"b" * MiB), 3 * MiB)
    copy.truncate(5 * MiB)

    assert read(tree.open("volume/alpha", os.O_RDONLY)) == (
        b"a" * MiB + bytes(2 * MiB) + b"b" * MiB + bytes(MiB) + b"x" * 11 * MiB
    )


def test_a_larger_copy_that_ends_with_a_hole(tree):
    """The hole reads as zeros, also where the volume had data before the copy made it grow."""
    tree.open("volume/alpha", os.O_RDWR).write(memoryview(b"old"), 5 * MiB)
    copy = tree.open("volume/alpha", os.O_WRONLY | os.O_TRUNC)
    copy.write(memoryview(b"new"), 0)
    copy.truncate(20 * MiB)

    assert (copy.size(), read(copy).rstrip(b"\0")[-3:]) == (20 * MiB, b"new")


def test_buffered_writes_survive_the_end_of_the_mount(tree):
    """A file that is closed without a flush stores what it has acknowledged."""
    handle = tree.create("volume/new")
    handle.write(memoryview(b"first"), 0)
    handle.close()

    assert read(tree.open("volume/new", os.O_RDONLY)) == b"first"


def test_buffered_writes_survive_a_full_cluster(tree, volumes):
    """A new volume keeps what it has acknowledged when storing it fails, and the next sync stores it."""
    handle = tree.create("volume/new")
    handle.write(memoryview(b"first"), 0)
    volumes.objects_max = 0
    for _ in range(2):
        with pytest.raises(StoreFull):
            handle.sync()
    volumes.objects_max = 1
    handle.write(memoryview(b"F"), 0)
    handle.write(memoryview(b" second"), 5)
    handle.sync()

    assert read(tree.open("volume/new", os.O_RDONLY)) == b"First second"


def test_sync_covers_what_another_thread_is_storing(tree, volumes, monkeypatch):
    """While one thread stores the buffered writes, the file keeps its size, and a sync waits for them."""
    handle = tree.create("volume/new")
    handle.write(memoryview(b"data"), 0)
    syncing, grow, seen = threading.Thread(target=handle.sync), volumes.grow, []

    def overtaken(name, size):
        syncing.start()
        syncing.join(0.1)
        seen.append((handle.size(), volumes.flushes))
        grow(name, size)

    monkeypatch.setattr(volumes, "grow", overtaken)
    handle.flush()
    syncing.join()

    assert (seen, volumes.flushes) == ([(4, 0)], 1)


def test_deleting_waits_for_a_late_close(tree, monkeypatch):
    """The removal of a file can overtake the kernel's report of its close."""
    handle = tree.open("volume/alpha", os.O_RDONLY)
    monkeypatch.setattr("sheepdog_frontend_fuse.tree.CLOSE_S", 60)
    monkeypatch.setattr("sheepdog_frontend_fuse.tree.time", Mock(wraps=time, sleep=lambda _: handle.close()))

    tree.remove("volume/alpha")

    assert tree.names("volume") == []


def test_deleting(tree, volumes, monkeypatch):
    """An open volume cannot be deleted."""
    monkeypatch.setattr("sheepdog_frontend_fuse.tree.CLOSE_S", 0.1)
    handle = tree.open("volume/alpha", os.O_RDONLY)
    with pytest.raises(VdiLocked) as error:
        tree.remove("volume/alpha")
    assert errno_of(error.value) == errno.EBUSY

    handle.close()
    tree.remove("volume/alpha")
    assert tree.names("volume") == []
    refused(errno.EPERM, tree.remove, "cluster/info")


def test_full(tree, volumes):
    """A full cluster is no I/O error."""
    volumes.objects_max = 1
    handle = tree.open("volume/alpha", os.O_RDWR)
    with pytest.raises(StoreFull) as error:
        handle.write(memoryview(bytes(8 * MiB)), 0)

    assert errno_of(error.value) == errno.ENOSPC
    assert errno_of(InvalidParameters("")) == errno.EINVAL


def test_like_a_file(tree):
    """Thousands of random requests give what a plain array gives, holes included."""
    seed = 1
    chance = random.Random(seed)
    handle = tree.open("volume/alpha", os.O_RDWR)
    model = bytearray(16 * MiB)
    for turn in range(600):
        size = len(model)
        at = chance.randrange(size)
        length = min(chance.choice((1, 511, 4096, 70_000, 3 * MiB)), size - at)
        action = chance.randrange(8)
        where = f"seed {seed}, turn {turn}: action {action} at {at}+{length} of {size}"
        if action < 3:
            data = chance.randbytes(length)
            handle.write(memoryview(data), at)
            model[at : at + length] = data
        elif action < 5:
            assert read(handle, at, length) == model[at : at + length], where
        elif action == 5:
            handle.allocate(chance.choice((PUNCH_HOLE, ZERO_RANGE)) | KEEP_SIZE, at, length + 5)
            model[at : at + length + 5] = bytes(len(model[at : at + length + 5]))
        elif action == 6:
            hole = handle.seek(at, data=False)
            assert hole == size or not any(model[hole : hole + 1]), where
            try:
                data_at = handle.seek(at, data=True)
            except OSError:  # there is none
                data_at = size
            assert not any(model[at:data_at]), where
        elif size < 24 * MiB and chance.random() < 0.1:
            model += bytes(chance.randrange(2 * MiB))
            handle.truncate(len(model))
    assert read(handle) == model, f"seed {seed}"
