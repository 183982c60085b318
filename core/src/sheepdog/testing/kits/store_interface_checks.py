"""Checks of the optional interfaces of a store. Part of the kit, which skips those that the store does not have."""

from __future__ import annotations

import os
import socket
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TypeVar

import pytest

from sheepdog.contracts.store import ObjectStore, ShardKey, StoreOptions
from sheepdog.contracts.store_interfaces import (
    BlockSharing,
    ChecksummedStore,
    ChecksumRecords,
    DiskPlacement,
    OrderedCommits,
    SelfChecking,
)
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.edges.object_store.checksums import Checksums
from sheepdog.errors import ShardCorrupt
from sheepdog.model.ids import data_oid
from sheepdog.testing.kits.store_sharing_checks import NEXT, SIZE_BYTES
from sheepdog.testing.kits.store_tools import KEY, OTHER, VID, KiB, StoreFactory, content, get, get_stale, put
from sheepdog.toolkit.block_sums import packed_sums_of
from sheepdog.toolkit.filestore.direct import DirectFiles

T = TypeVar("T")
BLOCK = 4 * KiB
DATA = content(1, SIZE_BYTES)


def _having(store: ObjectStore, interface: type[T]) -> T:
    if not isinstance(store, interface):
        pytest.skip(f"the store does not implement {interface.__name__}")
    return store


def _thin(store: ObjectStore, key: ShardKey, data: bytes = DATA) -> None:
    store.create(key, data, offset_bytes=0, size_bytes=SIZE_BYTES, sparse=True, durable=True)


def _copy(store: ObjectStore, key: ShardKey, source: ShardKey) -> None:
    incoming = store.receive(key, SIZE_BYTES, sparse=True)
    assert incoming.take(source)
    incoming.finish(durable=True)


class InterfaceChecks:
    """Checks each interface, and that the store works below core's checksums."""

    @pytest.fixture
    def sharing(self, store: ObjectStore) -> BlockSharing:
        """A store in which ``NEXT`` is a copy of ``KEY``."""
        found = _having(store, BlockSharing)  # type: ignore[type-abstract]  # an interface
        assert not found.can_share(NEXT, KEY), "there is no source yet"
        _thin(store, KEY)
        assert found.can_share(NEXT, KEY)
        _copy(store, NEXT, KEY)
        return found

    @pytest.fixture
    def ordered(self, store: ObjectStore) -> OrderedCommits:
        """A formatted store that has ``KEY``."""
        found = _having(store, OrderedCommits)  # type: ignore[type-abstract]  # an interface
        store.wipe()
        _thin(store, KEY)
        return found

    def test_a_copy_shares_all_blocks(self, sharing: BlockSharing) -> None:
        """It has the content of its source and no space of its own."""
        (copy,) = (one for one in sharing.allocations() if one.key == NEXT)

        assert get(sharing, NEXT) == DATA and not list(sharing.unshared(KEY, NEXT))
        assert (copy.used_bytes, copy.exclusive_bytes) == (SIZE_BYTES, 0)

    @pytest.mark.parametrize(("changed", "kept"), [(KEY, NEXT), (NEXT, KEY)], ids=["source", "copy"])
    def test_changes_of_shared_blocks(self, sharing: BlockSharing, changed: ShardKey, kept: ShardKey) -> None:
        """A write or discard shows in one shard only, and most blocks stay shared."""
        sharing.write(changed, b"new", offset_bytes=5000, durable=False)
        sharing.discard(changed, offset_bytes=2 * BLOCK, length_bytes=BLOCK, durable=False)

        assert get(sharing, kept) == DATA
        assert get(sharing, changed) == DATA[:5000] + b"new" + DATA[5003 : 2 * BLOCK] + bytes(BLOCK) + DATA[3 * BLOCK :]
        assert 2 * BLOCK <= sum(length for _, length in sharing.unshared(KEY, NEXT)) <= SIZE_BYTES // 2

    def test_a_copy_outlives_its_source(
        self, sharing: BlockSharing, store_factory: StoreFactory, options: StoreOptions
    ) -> None:
        """Its blocks are not freed or used again, and it is whole in a store that is opened later."""
        sharing.remove(KEY)
        sharing.sync([KEY])
        sharing.upkeep()
        _thin(sharing, OTHER, content(2, SIZE_BYTES))

        assert get(sharing, NEXT) == DATA
        with closing(store_factory(options)) as again:
            assert get(again, NEXT) == DATA

    def test_chosen_disks(self, store: ObjectStore, store_factory: StoreFactory, tmp_path: Path) -> None:
        """Shards go to the chosen disk, are misplaced when the choice changes, and ``relocate`` moves them."""
        _having(store, DiskPlacement)  # type: ignore[type-abstract]  # an interface
        first, second = paths = str(tmp_path / "first"), str(tmp_path / "second")
        keys, chosen = [ShardKey(data_oid(VID, index)) for index in range(8)], [first]
        for path in paths:
            os.mkdir(path)
        with closing(store_factory(StoreOptions(paths))) as two:
            assert isinstance(two, DiskPlacement)
            two.choose_disks(lambda _: tuple(chosen))
            for key in keys:
                _thin(two, key)
            assert not list(two.misplaced())

            chosen[0] = second
            assert sorted(two.misplaced()) == keys
            for key in keys:
                two.relocate(key)
            two.remove_disk(first)

            assert [get(two, key) for key in keys] == [DATA] * len(keys)

    def test_a_record_follows_its_version(self, store: ObjectStore) -> None:
        """It is marked stale and revived with the shard, and goes with a drop, a creation and a removal."""
        records = _having(store, ChecksumRecords)  # type: ignore[type-abstract]  # an interface
        assert not records.save_checksums(KEY, None, b"early") and records.load_checksums(KEY, None) is None
        _thin(store, KEY)
        assert records.save_checksums(KEY, None, DATA)

        store.retire(KEY, 3)
        assert (records.load_checksums(KEY, None), records.load_checksums(KEY, 3)) == (None, DATA)
        store.revive(KEY, 3)
        assert records.load_checksums(KEY, None) == DATA
        for end in (partial(records.drop_checksums, epoch=None), partial(_thin, store), store.remove):
            assert records.save_checksums(KEY, None, b"record")
            end(KEY)
            assert records.load_checksums(KEY, None) is None

    def test_records_last(self, store: ObjectStore, store_factory: StoreFactory, options: StoreOptions) -> None:
        """A store that is opened later has the saved ones, and not the dropped ones."""
        records = _having(store, ChecksumRecords)  # type: ignore[type-abstract]  # an interface
        for key in (KEY, OTHER):
            _thin(store, key)
            assert records.save_checksums(key, None, b"record")
        records.flush_checksums(saved=True)
        records.drop_checksums(OTHER, None)

        with closing(store_factory(options)) as again:
            assert isinstance(again, ChecksumRecords)
            assert (again.load_checksums(KEY, None), again.load_checksums(OTHER, None)) == (b"record", None)

    def test_records_in_batches(self, store: ObjectStore) -> None:
        """The methods for many shards agree with those for one, and skip a shard that is missing."""
        records = _having(store, ChecksumRecords)  # type: ignore[type-abstract]  # an interface
        for key in (KEY, OTHER):
            _thin(store, key)

        assert records.save_many_checksums({KEY: b"first", NEXT: b"none", OTHER: b"last"}) == {KEY, OTHER}
        records.drop_many_checksums([KEY, NEXT])
        assert [records.load_checksums(key, None) for key in (KEY, NEXT, OTHER)] == [None, None, b"last"]

    def test_a_record_moves_to_another_disk(
        self, store: ObjectStore, store_factory: StoreFactory, tmp_path: Path
    ) -> None:
        """It is still there when the former disk is gone."""
        _having(store, ChecksumRecords)  # type: ignore[type-abstract]  # an interface
        first, second = str(tmp_path / "first"), str(tmp_path / "second")
        for path in (first, second):
            os.mkdir(path)
        with closing(store_factory(StoreOptions((first,)))) as two:
            assert isinstance(two, ChecksumRecords)
            if not two.drains_disks:
                pytest.skip("the store cannot drain a disk")
            _thin(two, KEY)
            assert two.save_checksums(KEY, None, b"record")
            two.add_disk(second)
            two.drain_disk(first)

            two.relocate(KEY)
            two.remove_disk(first)

            assert two.load_checksums(KEY, None) == b"record"

    def test_preload(self, store: ObjectStore, store_factory: StoreFactory, options: StoreOptions) -> None:
        """The hint changes no answer, also not for the versions that come and go after it."""
        put(store, KEY, b"live")
        store.sync([KEY])

        with closing(store_factory(options)) as again:
            again.preload([KEY, OTHER])
            put(again, OTHER, b"new")
            again.preload([KEY, OTHER], epoch=3)
            again.retire(KEY, 3)
            again.sync_stale()
            again.preload([KEY])

            assert (again.exists(KEY), get_stale(again, KEY, 3), get(again, OTHER)) == (False, b"live", b"new")

    def test_an_intact_store_reports_no_damage(self, store: ObjectStore) -> None:
        """All steps of a repair are harmless to it."""
        integrity = _having(store, SelfChecking).integrity  # type: ignore[type-abstract]  # an interface
        _thin(store, KEY)

        integrity.verify(again=True)
        assert not (integrity.alarmed or integrity.has_lost or integrity.untidy or integrity.findings())
        integrity.release([])
        assert integrity.repairing(lambda: get(store, KEY)) == DATA

    def test_a_damaged_log_is_kept_until_its_release(self, ordered: OrderedCommits, tmp_path: Path) -> None:
        """The store reports a possible loss until then."""
        integrity = ordered.integrity
        (tmp_path / "log").write_bytes(b"damaged")

        integrity.keep("the log is damaged", [str(tmp_path / "log")])
        (finding,) = integrity.findings()
        assert integrity.has_lost and finding.reasons == ("the log is damaged",)
        assert b"damaged" in [Path(path).read_bytes() for path in finding.kept]

        integrity.release([finding])
        assert (ordered.integrity.has_lost, integrity.findings(), get(ordered, KEY)) == (False, [], DATA)

    def test_serials(self, ordered: OrderedCommits, store_factory: StoreFactory, options: StoreOptions) -> None:
        """A serial survives writes and restarts, and a new content gets another one."""
        first = ordered.serial(KEY)
        _thin(ordered, KEY)
        serial = ordered.serial(KEY)
        assert serial not in (None, first) and ordered.serial(OTHER) is None

        with ordered.replaying():
            ordered.write(KEY, b"new", offset_bytes=0, durable=True)
        with closing(store_factory(options)) as again:
            assert isinstance(again, OrderedCommits) and again.serial(KEY) == ordered.serial(KEY) == serial

    def test_new_shards(self, ordered: OrderedCommits) -> None:
        """A shard that exists is neither new nor lacking, even before it is durable."""
        assert ordered.is_new(OTHER)
        ordered.create(OTHER, b"new", offset_bytes=0, size_bytes=SIZE_BYTES, sparse=True, durable=False)

        assert not any(ordered.is_new(key) or ordered.lacks(key) for key in (KEY, OTHER))

    def test_creations_without_waiting(self, ordered: OrderedCommits) -> None:
        """Each either makes the whole shard or changes nothing."""
        created, shared = ordered.try_create(OTHER, DATA[:BLOCK], BLOCK, 3 * BLOCK), ordered.try_share(NEXT, KEY)
        ordered.reclaim()

        assert (ordered.exists(OTHER), ordered.exists(NEXT)) == (created, shared) and not ordered.reclaim_wanted
        assert not created or get(ordered, OTHER) == bytes(BLOCK) + DATA[:BLOCK] + bytes(BLOCK)
        assert not shared or get(ordered, NEXT) == DATA

    def test_files_have_the_bytes_of_the_shard(self, store: ObjectStore) -> None:
        """The file descriptors that the store exposes read the same bytes as ``read_into``."""
        direct = _having(store, DirectFiles)  # type: ignore[type-abstract]  # an interface
        put(store, KEY, DATA)
        wanted = get(store, KEY, BLOCK, BLOCK)

        if (ticket := direct.open_file(KEY, writing=False).ticket) is not None:
            assert os.pread(ticket.fd, BLOCK, BLOCK) == wanted
        if (place := direct.place_of(KEY, BLOCK, BLOCK)) is not None:
            assert os.pread(place[0].fd, BLOCK, place[1]) == wanted
        if (located := direct.locate(KEY, BLOCK, BLOCK)) is not None:
            for file, buffer, offset in located[0]:
                assert os.preadv(file.fd, (buffer,), offset) == len(buffer)
            assert located[1] == wanted and located[2] == packed_sums_of(wanted)
        if (found := direct.file_range(KEY, BLOCK, BLOCK)) is not None:
            ours, theirs = socket.socketpair()
            with ours, theirs:
                found.send(ours.fileno())
                assert len(found) or theirs.recv(2 * BLOCK) == wanted

    def test_under_checksums(self, store: ObjectStore, tmp_path: Path) -> None:
        """Core can keep checksums for the store: writes through them read back, and writes past them are detected."""
        if isinstance(store, ChecksummedStore):
            pytest.skip("the store has its own checksums")
        (tmp_path / "beside").mkdir()
        checked = Checksums(store, ChecksumFiles(str(tmp_path / "beside"), durable=True))
        put(checked, KEY, content(1, 40 * KiB))
        checked.write(KEY, b"some bytes", offset_bytes=5000, durable=False)
        checked.upkeep()
        checked.upkeep()
        expected = bytearray(content(1, 40 * KiB))
        expected[5000:5010] = b"some bytes"
        assert get(checked, KEY) == expected

        store.write(KEY, b"others", offset_bytes=20_000, durable=False)

        with pytest.raises(ShardCorrupt):
            get(checked, KEY)
        checked.retire(KEY, 7)
        with pytest.raises(ShardCorrupt):
            get_stale(checked, KEY, 7)
