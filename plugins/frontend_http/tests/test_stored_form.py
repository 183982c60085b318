"""Bytes of the original's HTTP service: what it wrote is served, and it can read what we write.

Both are written down here from docs/reference/on-disk.md#objects-over-http, without our own module for the form.
"""

from __future__ import annotations

import random
import struct

import pytest

from sheepdog.api import sd_hash
from sheepdog_frontend_http.upload import uploading

pytestmark = pytest.mark.anyio

BLOCK = 4 * 1024 * 1024
BNODE = struct.Struct("<256sQQQ")
ONODE = struct.Struct("<1024s24sQQQIIQBB")


def slot(name):
    return sd_hash(name) % 2**32


async def original_writes(hypervolumes, account, container, objects):
    """An account with one container, as the original leaves it. Objects: name -> data, or data in several extents."""
    for name in (account, f"{account}/{container}", f"{account}/{container}/allocator"):
        await hypervolumes.create(name)
    top, directory, data = [
        await hypervolumes.open(name)
        for name in (account, f"{account}/{container}", f"{account}/{container}/allocator")
    ]
    free = 1
    for name, content in objects.items():
        pieces = content if isinstance(content, list) else [content]
        size = sum(map(len, pieces))
        inline = not isinstance(content, list)
        extents = b""
        for piece in pieces if not inline else ():
            count = -(-len(piece) // BLOCK)
            extents += struct.pack("<QQQ", free, count, len(piece))
            for at in range(count):
                await data.create(free + at, piece[at * BLOCK : (at + 1) * BLOCK])
            async with data.hold() as map_:
                await map_.add(range(free, free + count))
            free += count
        header = ONODE.pack(
            name, b"", size, 1_400_000_000, 1_400_000_001, data.vid, len(extents) // 24,
            directory.vid << 32 | slot(name), inline, 2,
        )  # fmt: skip
        await directory.create(slot(name), header.ljust(4096, b"\0") + (pieces[0] if inline else extents))
        async with directory.hold() as map_:
            await map_.add([slot(name)])
    await data.create(0, struct.pack("<QQQQ", free - 1, 1, free, 2**32 - free))
    async with data.hold() as map_:
        await map_.add([0])
    used = sum(len(b"".join(content)) if isinstance(content, list) else len(content) for content in objects.values())
    where = slot(container.encode())
    await top.create(where, BNODE.pack(container.encode(), len(objects), used, top.vid << 32 | where))
    async with top.hold() as map_:
        await map_.add([where])


def original_reads(hypervolumes, account, container):
    """name -> data of all complete objects, found as the original finds them: by the map, and by the hash."""
    directory = hypervolumes.blocks(f"{account}/{container}")
    data = hypervolumes.blocks(f"{account}/{container}/allocator")
    found = {}
    for at in hypervolumes.named(f"{account}/{container}"):
        block = bytes(directory[at]).ljust(4096, b"\0")
        raw, _, size, _, _, _, count, oid, inline, state = ONODE.unpack_from(block)
        name = raw.partition(b"\0")[0]
        if not name:
            continue
        assert oid & 0xFFFFFFFF == at
        probe = slot(name)
        while probe != at:
            assert probe in directory, "the search for the name ends before it"
            probe = (probe + 1) % 2**32
        content = block[4096 : 4096 + size].ljust(size, b"\0") if inline else b""
        for start, blocks, length in struct.iter_unpack("<QQQ", block[4096 : 4096 + 24 * count] if not inline else b""):
            piece = b"".join(bytes(data[start + number]).ljust(BLOCK, b"\0") for number in range(blocks))
            content += piece[:length]
        assert len(content) == size
        if state == 2:
            found[name] = content
    return found


async def test_what_the_original_wrote_is_served(sheep, whole):
    """Objects of the original are listed, read, replaced, deleted and added to, and their space is ours to give."""
    rng = random.Random(2)
    objects = {
        b"small": b"inline", b"empty": b"", b"full": rng.randbytes(BLOCK - 4096),
        "größer".encode(): [rng.randbytes(2 * BLOCK + 5)], b"appended": [rng.randbytes(3), rng.randbytes(BLOCK)],
    }  # fmt: skip
    contents = {name: b"".join(data) if isinstance(data, list) else data for name, data in objects.items()}
    await original_writes(sheep.hypervolumes, "old", "box", objects)
    sheep.where = ("old", "box")

    assert await sheep.names() == sorted(contents)
    assert {name: await sheep.get(name) for name in contents} == contents
    assert await sheep.counts() == (5, sum(map(len, contents.values())))
    await sheep.put(b"small", contents[b"full"])
    await sheep.put(b"new", rng.randbytes(BLOCK))
    for name in ("größer".encode(), b"appended", b"empty"):
        await sheep.remove(name)
    await sheep.tidy()
    assert whole(sheep.hypervolumes, "old/box") == [b"full", b"new", b"small"]


async def test_the_original_reads_what_we_write(sheep):
    """Name, size, data and free space are where the original looks for them."""
    rng = random.Random(3)
    contents = {b"%d" % size: rng.randbytes(size) for size in (0, 5, BLOCK - 4096, BLOCK, 3 * BLOCK + 1)}
    for name, data in contents.items():
        await sheep.put(name, data)
    await sheep.tidy()

    assert original_reads(sheep.hypervolumes, "a", "c") == contents
    page = bytes(sheep.hypervolumes.blocks("a")[slot(b"c")])
    name, count, used, oid = BNODE.unpack_from(page)
    assert (name.rstrip(b"\0"), count, used) == (b"c", 5, sum(map(len, contents.values())))
    assert oid & 0xFFFFFFFF == slot(b"c")
    table = sheep.hypervolumes.blocks("a/c/allocator")[0]
    used, count = struct.unpack_from("<QQ", table)
    runs = list(struct.iter_unpack("<QQ", table[16 : 16 + 16 * count]))
    assert runs == sorted(runs, reverse=True)
    assert (used, sum(length for _, length in runs)) == (5, 2**32 - 1 - 5)


async def test_changes_of_the_original_are_noticed(sheep):
    """After the original has changed a container that we know, nothing that we remember of it counts."""
    await sheep.put(b"one", b"1")
    await sheep.put(b"two", b"2")
    assert await sheep.names() == [b"one", b"two"]
    directory, top = await sheep.hypervolumes.open("a/c"), await sheep.hypervolumes.open("a")
    await directory.write(slot(b"one"), 0, bytes(1024))  # deleted
    await directory.write(slot(b"two"), 1048, struct.pack("<QQQ", 3, 5, 6))  # another size and time
    await directory.write(slot(b"two"), 4096, b"222")
    await top.write(slot(b"c"), 0, BNODE.pack(b"c", 1, 3, top.vid << 32 | slot(b"c")))

    assert await sheep.names() == [b"two"]
    assert await sheep.get(b"two") == b"222"
    async with sheep.bucket() as bucket:
        found = await bucket.container.find(b"two")
        assert found.onode.md5 == b"" and "-" in found.onode.etag
        async with uploading(bucket.container) as upload:
            await upload.write(b"x")
    assert await sheep.counts() == (1, 3)
