"""Encrypted volumes, by the checks of all volumes and by what is stored of them."""

import functools
import os
import random
import threading

import anyio
import pytest
from tests.support.kits.volumes import VolumesKit

from sheepdog.contracts.services import completed
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.data.volume_io import encryption, object_requests
from sheepdog.daemon.data.volume_io.encryption import DecryptedVolumes
from sheepdog.daemon.data.volume_io.open_volumes import OpenVolume
from sheepdog.encryption.luks import Header
from sheepdog.encryption.mark import COPY_BYTES, HEADER_BYTES_MIN
from sheepdog.encryption.passphrases import Passphrases
from sheepdog.errors import InvalidParameters, KeyMissing, StoreError
from sheepdog.model.inode import UNRECORDED
from sheepdog.testing.kits.frontend import ThreadExecutor
from sheepdog.wire.results import Result

from .conftest import Control
from .test_kit import GatewayCase

MiB = 1024 * 1024
BASE = HEADER_BYTES_MIN
PASSPHRASE = "correct horse"


@functools.cache
def made_header():
    """A header with its changes and its key: making one takes a while."""
    header, changes = Header.make(PASSPHRASE.encode(), BASE, random.Random(1).randbytes)
    material = next(bytes(change.data) for change in changes if change.offset == header.area(0)[0])
    return header, changes, header.open(0, material, PASSPHRASE.encode())


async def put_header(volumes, name):
    stored = await volumes.open(name)
    for change in made_header()[1]:
        await completed(lambda done, change=change: stored.write(change.offset, change.data, done))
    await stored.aclose()


def plain(volumes, io, passphrases=None, *, key=True):
    keys = VolumeKeys(passphrases)
    if key:
        keys.give(made_header()[0].mark, made_header()[2])
    return DecryptedVolumes(volumes, io, keys, ThreadExecutor())


async def write(volume, offset, data):
    await completed(lambda done: volume.write(offset, data, done))


async def read(volume, offset, length):
    return bytes(await completed(lambda done: volume.read(offset, length, done)))


class EncryptedCase(GatewayCase):
    def __init__(self, cluster, volumes):
        super().__init__(cluster, plain(volumes, cluster))
        self.stored = volumes

    async def create(self, name, size_bytes):
        await super().create(name, BASE + size_bytes)
        await put_header(self.stored, name)

    async def resize(self, name, size_bytes):
        await super().resize(name, BASE + size_bytes)

    def users(self, vid):
        return self.stored.users(vid)


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request):
    return request.param


class TestEncryptedVolumes(VolumesKit):
    @pytest.fixture(params=[None, 1], ids=["at-once", "later"])
    async def case(self, request, make_cluster):
        return EncryptedCase(*make_cluster(request.param))


@pytest.mark.parametrize(("seed", "anyio_backend"), [(seed, ("asyncio", "trio")[seed % 2]) for seed in range(4)])
async def test_any_ranges_through_two_gateways(make_cluster, seed):
    """Whatever is written and zeroed at once, byte by byte beside each other, is there as on a plain disk, and nothing
    of it is stored. Through different gateways neighbours may share a sector, not a block of the cipher."""
    rng = random.Random(seed)
    cluster, here = make_cluster(seed)
    there = Control(cluster, here.spawn).volumes
    cluster.create_vdi("vm", BASE + 9 * MiB)
    await put_header(here, "vm")
    disks = [await plain(volumes, cluster).open("vm") for volumes in (here, here, there)]
    model = bytearray(9 * MiB)

    async def change(disk, offset, length):
        kind = rng.randrange(4)
        if kind == 0:
            await completed(lambda done: disk.write_zeroes(offset, length, rng.random() < 0.5, done))
            model[offset : offset + length] = bytes(length)
        else:
            data = rng.choice(b"PQRS").to_bytes() * length
            await write(disk, offset, data)
            model[offset : offset + length] = data

    for _ in range(30):
        at = rng.choice([0, 4 * MiB - 3008, 4096 * rng.randrange(2000)])
        async with anyio.create_task_group() as tasks:
            for owner in (0, 2):
                # One gateway has the first 1600 bytes, the other what follows.
                offset, end = at + (1600 if owner else 0), at + (3200 if owner else 1600)
                while offset < end:
                    length = min(rng.choice([1, 3, 16, 100, 512, 700]), end - offset)
                    tasks.start_soon(change, disks[owner or rng.randrange(2)], offset, length)
                    offset += length
        some = rng.randrange(at, at + 3000)
        assert await read(rng.choice(disks), some, 333) == model[some : some + 333]

    assert await read(disks[0], 0, 9 * MiB) == model
    stored = cluster.content("vm")
    assert all(letter * 16 not in stored for letter in (b"P", b"Q", b"R", b"S"))


async def test_discards_in_odd_pieces_free_space(make_cluster):
    """An object that was discarded in pieces of any length is a hole again, and so is one that got zeros."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", BASE + 8 * MiB)
    await put_header(stored, "vm")
    disk = await plain(stored, cluster).open("vm")
    await write(disk, 0, b"x" * 8 * MiB)

    for begin, end in ((0, 1001), (1001, 1003), (1003, 4 * MiB)):
        await completed(lambda done, begin=begin, end=end: disk.discard(begin, end - begin, done))
    await completed(lambda done: disk.write_zeroes(4 * MiB, 4 * MiB, True, done))

    assert list(disk.extents(0, 8 * MiB)) == [(8 * MiB, False)]
    assert list(cluster.stored_map(cluster.working("vm"))) == [0]


async def test_zeros_of_a_guest_do_not_show(make_cluster):
    """What a guest writes is stored as if it were random, also zeros; that it gives up space is seen."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", BASE + 4 * MiB)
    await put_header(stored, "vm")
    disk = await plain(stored, cluster).open("vm")

    await write(disk, 0, bytes(4096))

    assert bytes(16) not in cluster.content("vm")[BASE : BASE + 4096]
    assert await read(disk, 0, 4096) == bytes(4096)


async def test_locked_volumes(make_cluster, tmp_path):
    """Without a key the volume is listed as locked and does not open, and the error says what to do. A passphrase where
    the sheep was told to look unlocks it, also for its snapshots."""
    cluster, stored = make_cluster()
    cluster.create_vdi("open", 20 * MiB)
    cluster.create_vdi("teams/vm", BASE + 5 * MiB)
    await put_header(stored, "teams/vm")
    locked = plain(stored, cluster, key=False)
    by_file = plain(stored, cluster, Passphrases(str(tmp_path)), key=False)

    assert [(info.name, info.size_bytes, info.encrypted, info.locked) for info in await locked.list()] == [
        ("open", 20 * MiB, False, False),
        ("teams/vm", 5 * MiB, True, True),
    ]
    with pytest.raises(KeyMissing, match=r"--volume-keys.*dog vdi key load"):
        await locked.open("teams/vm")
    with pytest.raises(KeyMissing, match="cannot read passphrase file"):
        await by_file.open("teams/vm")
    assert stored.users(cluster.working("teams/vm")) == ()

    (tmp_path / "teams").mkdir()
    (tmp_path / "teams" / "vm").write_text("wrong")
    with pytest.raises(KeyMissing, match="opens none"):
        await by_file.open("teams/vm")
    (tmp_path / "teams" / "vm").write_bytes(b"\xef\xbb\xbf" + PASSPHRASE.encode() + b"\r\n")
    disk = await by_file.open("teams/vm")
    await write(disk, 7, b"secret")
    await cluster.snapshot_vdi("teams/vm", "monday")
    snapshot = await by_file.open("teams/vm", snapshot="monday")

    assert await read(snapshot, 0, 14) == b"\0" * 7 + b"secret\0"
    assert [info.locked for info in await by_file.list() if info.encrypted] == [False, False]


async def test_slow_passphrases(make_cluster):
    """While a passphrase is waited for, volumes whose key is known open as ever."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", BASE + 4 * MiB)
    await put_header(stored, "vm")
    asked, answer = threading.Event(), threading.Event()

    class Slow(Passphrases):
        def of(self, name):
            asked.set()
            assert answer.wait(20)
            return PASSPHRASE.encode()

    keys = VolumeKeys(Slow("/"))
    volumes = DecryptedVolumes(stored, cluster, keys, ThreadExecutor())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(volumes.open, "vm")
        while not asked.is_set():
            await anyio.sleep(0.01)
        keys.give(made_header()[0].mark, made_header()[2])
        with anyio.fail_after(10):
            await (await volumes.open("vm")).aclose()
        answer.set()


async def test_guests_own_encryption(make_cluster):
    """A guest that encrypts its whole disk has a LUKS header at its beginning, too: the volume is what it was."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", 20 * MiB)
    own = bytearray(made_header()[1][-1].data)
    own[own.index(b"sheepdog") : own.index(b"sheepdog") + 8] = bytes(8)
    volumes = plain(stored, cluster)
    await write(await volumes.open("vm"), 0, own)

    disk = await volumes.open("vm")
    assert (disk.info.size_bytes, disk.info.encrypted) == (20 * MiB, False)
    assert await read(disk, 0, len(own)) == own


async def test_damaged_headers(make_cluster):
    """One copy of the header is enough. Without any the volume is not taken for a plain one."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", BASE + 4 * MiB)
    await put_header(stored, "vm")
    volumes = plain(stored, cluster)
    await write(await volumes.open("vm"), 0, b"secret")
    raw = await stored.open("vm")

    await write(raw, 0, os.urandom(4096))
    assert await read(await volumes.open("vm"), 0, 6) == b"secret"
    await write(raw, 16384 + 4096, b"?")
    with pytest.raises(InvalidParameters, match=r"volume vm is encrypted.*damaged in both copies"):
        await volumes.open("vm")


async def test_unreadable_beginning(make_cluster, monkeypatch):
    """A volume whose first bytes are unreadable may be encrypted, so writes could land in the wrong place.

    They are refused unless the inode says that it is plain. The volume can still be read, to save the rest.
    """
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", 12 * MiB)
    volumes = plain(stored, cluster)
    disk = await volumes.open("vm")
    await write(disk, 0, b"first")
    await write(disk, 8 * MiB, b"rest")

    del cluster.objects[cluster.working("vm") << 32]
    assert await read(await volumes.open("vm"), 8 * MiB, 4) == b"rest"
    monkeypatch.setattr(encryption, "encryption_record", lambda _: UNRECORDED)
    with pytest.raises(StoreError, match="to see whether it is encrypted"):
        await volumes.open("vm")
    assert await read(await volumes.open("vm", read_only=True), 8 * MiB, 4) == b"rest"


@pytest.mark.anyio
async def test_a_reader_never_gets_cipher_text(make_cluster):
    """If the inode says that a volume is encrypted, it does not open without its header, not even for reading."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", 12 * MiB)
    await put_header(stored, "vm")
    volumes = plain(stored, cluster)
    await write(await volumes.open("vm"), 4 * MiB, b"d" * 4096)

    del cluster.objects[cluster.working("vm") << 32]
    with pytest.raises(StoreError, match="its LUKS2 header is unreadable"):
        await volumes.open("vm", read_only=True)


@pytest.mark.anyio
@pytest.mark.parametrize("bad", [0, 4096, COPY_BYTES, 2 * COPY_BYTES - 4096])
async def test_a_bad_block_in_one_copy_of_the_header(make_cluster, monkeypatch, bad):
    """The other copy opens the volume."""
    cluster, stored = make_cluster()
    cluster.create_vdi("vm", 12 * MiB)
    await put_header(stored, "vm")
    volumes, intact = plain(stored, cluster), OpenVolume.read
    await write(await volumes.open("vm"), 0, b"d" * 4096)

    def failing(volume, offset, length, done):
        if offset <= bad < offset + length:
            done(StoreError("a bad block"), None)
        else:
            intact(volume, offset, length, done)

    monkeypatch.setattr(OpenVolume, "read", failing)
    assert await read(await volumes.open("vm"), 0, 4096) == b"d" * 4096


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("change", ["write", "zeros", "behind a lock"])
async def test_a_late_change_waits_for_its_client(make_cluster, monkeypatch, change):
    """Its read of the edge has taken long. The client may have made newer writes through another node since."""
    cluster, volumes = make_cluster()
    await EncryptedCase(cluster, volumes).create("disk", MiB)
    volume = await plain(volumes, cluster).open("disk")
    await write(volume, 0, b"o" * 64)
    is_there, reads, outcomes = [False], [], []
    volume.watch(lambda: is_there[0])
    monkeypatch.setattr(object_requests, "LATE_S", 0.01)

    with monkeypatch.context() as slow:
        slow.setattr(cluster, "submit_read", lambda *request: reads.append(request))
        if change == "zeros":
            volume.write_zeroes(4, 4, True, lambda error, _: outcomes.append(error))
        else:
            volume.write(4, b"late", lambda error, _: outcomes.append(error))
        if change == "behind a lock":
            volume.write(0, b"l" * 32, lambda error, _: outcomes.append(error))
    await anyio.sleep(0.02)
    cluster.faults += [("read", Result.EIO)] * (change == "behind a lock")
    cluster.submit_read(*reads.pop())
    await anyio.sleep(0.02)

    assert await read(volume, 0, 64) == b"o" * 64
    is_there[0] = True
    with anyio.fail_after(5):
        while None not in outcomes:
            await anyio.sleep(0.001)
    assert await read(volume, 0, 64) != b"o" * 64
