"""A read error costs only the unreadable blocks, and only while it lasts. In a log, it never passes for the end."""

import errno
import os
import random
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import count

import pytest
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog.api import StoreOptions, Trust, sum_of
from sheepdog.errors import ConfigError, ShardCorrupt, StoreDamaged, StoreDeviceError
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import files, log_format, sheepdog_stopped_disk
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.merging import LAYERS_MIN
from sheepdog_store_packs.testing import PackedShard

from .helpers import BLOCK, create, key, killed, packs, snapshot, thin_store, use_small_files
from .test_damage import flip
from .test_merging import chain, layers

small_files = pytest.fixture(use_small_files, autouse=True)

ONE, BAD = key(1), 3
DATA = random.Random(1).randbytes(8 * BLOCK + 100)
BLOCKS = [DATA[at : at + BLOCK] for at in range(0, len(DATA), BLOCK)]
NEW = b"n" * BLOCK


@pytest.fixture
def sectors(monkeypatch):
    return BadSectors(monkeypatch)


@pytest.fixture
def disk(tmp_path):
    return tmp_path / "disk"


@pytest.fixture
def store(disk, sectors):
    """Has one shard, and an empty log."""
    with closing(thin_store(disk)) as store:
        create(store, ONE, DATA)
        store.upkeep()
        yield store


def place(store, one, block):
    disk, layout = store._disks.find(name := Name(*one))
    return PackedShard(packs(disk.disk.path)[0].parent, name, layout).place(block * BLOCK)


def lost(store, one=ONE, blocks=BLOCKS):
    """The blocks that cannot be read. The others are right."""
    found = []
    for number, block in enumerate(blocks):
        try:
            assert get(store, one, len(block), number * BLOCK) == block
        except ShardCorrupt:
            found.append(number)
    return found


# ---- packs


@pytest.mark.parametrize("has_checksums", [True, False])
def test_a_bad_sector_is_a_bad_block_while_it_lasts(store, sectors, has_checksums):
    """No alarm hides the shard, and no comparison makes the node accept what it has put in the block's place."""
    if not has_checksums:
        store.doubt(ONE)
    sectors.spoil(*place(store, ONE, BAD))

    with pytest.raises(ShardCorrupt, match=rf"block at {BAD * BLOCK} cannot be read from .*\.pack"):
        get(store, ONE)
    assert lost(store) == [*store.bad_blocks(ONE)] == [BAD]
    assert not has_checksums or store.bad_blocks(ONE) == {BAD: sum_of(BLOCKS[BAD])}
    assert not store.accept(ONE, store.stored_digest(ONE))
    assert list(store.read_batch([ONE], 1 << 20)) == [None]
    with pytest.raises(ShardCorrupt):
        store.write(ONE, b"part", offset_bytes=BAD * BLOCK, durable=True)
    assert not store.integrity.alarmed

    sectors.heal()
    assert get(store, ONE) == DATA


@pytest.mark.parametrize("block", [BAD, len(BLOCKS) - 1])
def test_a_write_of_the_block_repairs_it(store, sectors, block):
    """It is readable before the pack has it. The short last block of a shard is no exception."""
    sectors.spoil(*place(store, ONE, block))

    store.write(ONE, BLOCKS[block], offset_bytes=block * BLOCK, durable=False)
    assert get(store, ONE) == DATA
    store.upkeep()

    assert not sectors and get(store, ONE) == DATA


def test_a_bad_sector_below_a_newer_layer(store, sectors):
    """One transfer spans it, but the successor does not need it."""
    snapshot(store, ONE, key(2))
    store.write(key(2), NEW, offset_bytes=BAD * BLOCK, durable=True)
    sectors.spoil(*place(store, ONE, BAD))

    assert get(store, key(2)) == DATA.replace(BLOCKS[BAD], NEW)
    assert lost(store) == [BAD]


def test_a_new_shard_does_not_share_an_unreadable_block(store, sectors):
    """That is how a whole replica from another node repairs it."""
    sectors.spoil(*place(store, ONE, BAD))

    create(store, ONE, DATA)

    assert get(store, ONE) == DATA


@pytest.mark.parametrize(("failures", "expected"), [(4, []), (1000, [BAD])])
@pytest.mark.parametrize("has_checksums", [True, False])
def test_a_move_to_another_disk(tmp_path, sectors, failures, expected, has_checksums):
    """It waits for a passing error. After a lasting one, the block is bad on the new disk too."""
    with closing(thin_store(paths := [tmp_path / "a", tmp_path / "b"])) as store:
        store.choose_disks(lambda _: (str(paths[0]),))
        create(store, ONE, DATA, durable=True)
        if not has_checksums:
            store.doubt(ONE)
        sectors.spoil(*place(store, ONE, BAD), failures=failures)
        store.choose_disks(lambda _: (str(paths[1]),))

        store.relocate(ONE)

        sectors.heal()
        assert not store.uses_disk(str(paths[0])) and lost(store) == expected


def test_a_merge_leaves_an_unreadable_block_where_it_is(disk, sectors):
    """The copy would lack it for good."""
    with closing(thin_store(disk)) as store:
        contents, last = chain(store, LAYERS_MIN + 1), key(LAYERS_MIN + 1)
        sectors.spoil(*place(store, last, 0))

        store.upkeep()

        sectors.heal()
        assert layers(store, last) > 2 and get(store, last) == contents[last]


def test_an_unreadable_stamp(store, disk, sectors):
    """It costs no block, and the next stamp replaces it."""
    image = killed(disk, disk.with_name("image"))
    sectors.spoil(packs(image)[0], 0)

    with closing(thin_store(image)) as again:
        assert get(again, ONE) == DATA
        again.write(ONE, NEW, offset_bytes=0, durable=True)
        again.upkeep()
        assert not sectors and not again.integrity.alarmed


def test_a_disk_with_many_bad_places_has_failed(store, sectors, monkeypatch):
    """Reading the same place again does not count."""
    monkeypatch.setattr(files, "PLACE_BYTES", BLOCK)
    monkeypatch.setattr(files, "BAD_PLACES_MAX", 2)
    for block in (1, 2):
        sectors.spoil(*place(store, ONE, block))
    assert lost(store) == lost(store) == [1, 2]
    sectors.spoil(*place(store, ONE, 3))

    with pytest.raises(StoreDeviceError, match="in 3 places"):
        get(store, ONE)


def test_the_rescue_reads_behind_a_bad_sector(store, disk, sectors):
    """``dog store export`` loses only that block."""
    sectors.spoil(*place(store, ONE, BAD))

    ((_, version),) = sheepdog_stopped_disk(str(disk)).versions()
    content = version.read(0, len(DATA))

    assert [number for number, trust in enumerate(content.trust) if trust != Trust.VERIFIED] == [BAD]
    assert content.data == DATA.replace(BLOCKS[BAD], bytes(BLOCK))


# ---- the log


class Outage:
    """The files after a power loss that has kept three acknowledged writes, and an old ``log.end``."""

    def __init__(self, store, disk):
        end = (disk / "packs/log.end").read_bytes()
        for block in range(3):
            store.write(ONE, NEW, offset_bytes=block * BLOCK, durable=True)
        self.disk = killed(disk, disk.with_name("image"))
        self.log = self.disk / "packs/log"
        (self.disk / "packs/log.end").write_bytes(end)
        os.setxattr(self.disk, log_format.END_ATTRIBUTE, end)
        self.records = self.read().records

    def read(self):
        return log_format.read_log(str(self.log.parent))

    def start(self, **options):
        return closing(thin_store(replace(StoreOptions((str(self.disk),)), **options)))


@pytest.fixture
def outage(store, disk):
    return Outage(store, disk)


def refuse(reason):
    raise ConfigError(reason)


def test_each_unreadable_block_of_a_log(outage, sectors):
    """It is damage wherever a record is or may begin, and nowhere else. The other records are still found."""
    first, behind = outage.records[0].at, outage.records[-1].at + 2 * BLOCK
    for at in range(0, behind + 4 * BLOCK, BLOCK):
        sectors.heal()
        sectors.spoil(outage.log, at)

        left = outage.read()

        assert ("cannot be read" in left.damage) == (at <= BLOCK or first <= at <= behind), at
        assert not at or len(left.records) >= 2


@pytest.mark.parametrize("name", ["log", "log.end"])
def test_a_refusal_changes_nothing(outage, sectors, name):
    """When the disk reads the sector again, the next start has all writes."""
    sectors.spoil(outage.log.with_name(name), outage.records[1].at if name == "log" else 0)
    before = outage.log.read_bytes(), sorted(os.listdir(outage.log.parent))

    with pytest.raises(ConfigError, match="read"):
        outage.start(before_loss=refuse)

    assert outage.log.read_bytes() == before[0] and set(os.listdir(outage.log.parent)) <= set(before[1])
    sectors.heal()
    with outage.start(before_loss=refuse) as store:
        assert get(store, ONE, 3 * BLOCK) == 3 * NEW and not store.integrity.is_outdated


@pytest.mark.parametrize("name", ["log", "log.end"])
def test_a_lasting_error_outdates_the_node(outage, sectors, name):
    """The disk stays in use."""
    sectors.spoil(outage.log.with_name(name), outage.records[-1].at if name == "log" else 0)

    with outage.start() as store:
        assert store.integrity.is_outdated
        store.write(ONE, NEW, offset_bytes=0, durable=True)


def test_a_start_waits_for_a_passing_error(outage, sectors):
    """It gives nothing up."""
    sectors.spoil(outage.log, outage.records[1].at, failures=5)

    with outage.start(before_loss=refuse) as store:
        assert get(store, ONE, 3 * BLOCK) == 3 * NEW


def test_an_unreadable_index_is_not_replaced_without_consent(store, disk, sectors):
    """SQLite does not see the fake sector, so zeros stand for it there."""
    store.close()
    index = disk / "packs/index.db"
    index.write_bytes(damaged := bytes(BLOCK) + index.read_bytes()[BLOCK:])
    sectors.spoil(index, 0)

    with pytest.raises(ConfigError, match=r"index\.db has blocks that cannot be read"):
        thin_store(StoreOptions((str(disk),), before_loss=refuse))

    assert index.read_bytes() == damaged and not list(disk.glob("packs/damaged*"))


def fail_to_stat(patch, path, *, at=None):
    """The inodes from that path down are unreadable: always, or in the call with that number. Returns the calls."""
    calls = []

    def failing(real, asked, **options):
        if str(asked).startswith(str(path)):
            calls.append(asked)
            if at in (None, len(calls)):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(asked))
        return real(asked, **options)

    for name in ("stat", "lstat"):
        patch.setattr(os, name, partial(failing, getattr(os, name)))
    return calls


def test_a_passing_error_is_no_missing_file(store, disk, monkeypatch):
    """Each look at a file fails in turn. That start may fail, and is killed otherwise. The next one has all data."""
    store.write(ONE, NEW, offset_bytes=0, durable=True)
    for at in count(1):
        image = killed(disk, disk.with_name(f"image{at}"))
        with monkeypatch.context() as patch, suppress(ConfigError):
            calls = fail_to_stat(patch, image, at=at)
            with closing(thin_store(image)):
                image = killed(image, disk.with_name(f"again{at}")) if len(calls) >= at else None
        if image is None:
            break
        with closing(thin_store(StoreOptions((str(image),), before_loss=refuse))) as again:
            assert get(again, ONE) == NEW + DATA[BLOCK:], at
    assert at > 10


def test_a_disk_is_outdated_if_it_cannot_tell(store, disk, monkeypatch):
    """Otherwise the node would serve shards that lack the writes of a lost log."""
    assert not store.integrity.is_outdated
    fail_to_stat(monkeypatch, disk / "packs/outdated")

    assert store.integrity.is_outdated


def test_a_write_to_an_unreadable_block_of_the_index(store, disk, sectors):
    """SQLite reports a failed write. The node writes a new index, and the disk stays in use."""
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode, index = sqlite3.SQLITE_IOERR_WRITE, store._disks.open[0].index
    assert isinstance(index._trouble(error), StoreDeviceError)
    sectors.spoil(disk / "packs/index.db-wal", 0)

    assert isinstance(index._trouble(error), StoreDamaged)

    assert store.integrity.repairing(lambda: get(store, ONE)) == DATA and not store.integrity.has_lost


def test_any_damage_to_the_last_record_leaves_a_trace(outage):
    """That holds for a wrong bit in each field of its head and in its data, and for each block that is erased."""
    last, intact = outage.records[-1], outage.log.read_bytes()
    assert not outage.read().is_torn
    for at in (*range(log_format.RECORD.size), last.length - 1):
        flip(outage.log, last.at + at)
        assert outage.read().is_torn, at
        flip(outage.log, last.at + at)
    for at in (last.at, last.at + BLOCK):
        outage.log.write_bytes(intact[:at] + bytes(BLOCK) + intact[at + BLOCK :])
        assert outage.read().is_torn, at

    told = []
    with outage.start(log_torn=lambda: told.append(outage.read().is_torn), before_loss=refuse):
        assert told == [True]
