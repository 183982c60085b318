"""Checks that a power cut at any moment would leave the packs of a disk whole (docs/internals/write-log.md)."""

from sheepdog_store_packs import log_format, replay
from sheepdog_store_packs.changes import Kind
from sheepdog_store_packs.commits import LoggedDisk
from sheepdog_store_packs.layout import runs_of
from sheepdog_store_packs.restoring import OpenedDisk

from ..system.kernel import kernel
from ..system.storage import PAGE, File
from . import hooks
from .ledger import NEVER
from .watch import Live


class Packs:
    def __init__(self, watch):
        self._watch = watch
        self._left = {}  # by disk that is being opened, what its files had
        hooks.before(File, "write", self._written)
        hooks.before(File, "punch", self._punched)
        hooks.after(LoggedDisk, "_write_record", self._appended)
        hooks.before(OpenedDisk, "_load", self._opening)
        hooks.after(OpenedDisk, "_load", self._opened)

    def _stored(self, disk):
        running = self._watch.here()
        return running.stored.disk(disk.directory).refresh() if self._watch.is_sound(running.node) else None

    def _owner(self, file):
        """The stored disk that has the file, and its name there."""
        running = kernel.current and self._watch.here()
        if running and self._watch.is_sound(running.node) and file.system.host.powered:
            for disk in running.stored.disks.values():
                directory = disk.host.find(disk.directory)
                for name, inode in directory.entries.items() if directory else ():
                    if inode is file:
                        return disk, name
        return None, ""

    def _written(self, file, offset, data, **_):
        disk, name = self._owner(file)
        if name == "log" and not offset:
            self._checkpointed(disk.refresh(), log_format.Header.unpack(data))
        elif name == "log":
            self._appending(disk.refresh(), offset, len(data))
        elif name.endswith(".pack"):
            self._overwritten(disk.refresh(), int(name[:8], 16) << 32 | offset, data)

    def _punched(self, file, begin, end):
        disk, name = self._owner(file)
        if name.endswith(".pack"):
            for slot, block, user in _named(disk.refresh(), (int(name[:8], 16) << 32) + begin, end - begin):
                raise AssertionError(f"{_name(disk)} frees block {block} of slot {slot:x}, which {user} durably has")

    def _overwritten(self, disk, address, data):
        """The log has a change before the pack does."""
        for slot, block, user in _named(disk, address, len(data)):
            changes = disk.logged.get(slot, ())
            if not any(
                one.kind in (Kind.DATA, Kind.INTENT) and 0 <= block - one.first < len(one.sums) for one in changes
            ):
                raise AssertionError(f"{_name(disk)} overwrites block {block} of {user}, and its log lacks that")

    def _appending(self, disk, offset, length):
        if disk.header is not None:
            for number, (begin, end) in disk.places.items():
                assert not (begin < offset + length and offset < end), f"{_name(disk)} overwrites its record {number}"

    def _appended(self, packs, batch, *_):
        """All blocks that a record names are durable, in it or in the packs."""
        if (disk := self._stored(packs)) is not None:
            last = disk.records[-1][0] if disk.records else 0
            assert last == packs.log.position.number, f"{_name(disk)} has appended a record that is not durable"
            _check_blocks(disk, batch.blocks, "has appended a record")
            is_wrapped = disk.places[last] < disk.places[disk.records[0][0]]
            if last % (4 if is_wrapped else 32) == 0 and disk.host.name not in self._watch.world.exposed:
                _rehearse(disk)

    def _checkpointed(self, disk, header):
        """A checkpoint frees records only when the other files have all that is in them."""
        if disk.header is None or header.salt != disk.header.salt or header.first <= disk.header.first:
            return
        later, what = disk.without(header.first), f"frees the records before {header.first}"
        for name in disk.layouts.keys() | later.layouts.keys():
            assert disk.layouts.get(name) is later.layouts.get(name), (
                f"{_name(disk)} {what}, but its index lacks {name}"
            )
        freed = [change for number, _, batch in disk.records if number < header.first for change in batch.blocks]
        for name, layout, first, end in _check_blocks(later, freed, what):
            is_kept = later.read(layout, first * PAGE, (end - first) * PAGE) == disk.read(
                layout, first * PAGE, (end - first) * PAGE
            )
            assert is_kept, f"{_name(disk)} {what}, but a power cut would undo a write to {name}"
        kernel.marks["rule: a checkpoint loses nothing"] += 1

    # ---- the replay

    def _opening(self, packs):
        """A killed process may have left a record in the page cache, of which ``stored`` knows nothing."""
        disk = self._stored(packs)
        if disk is not None and disk.records and not disk.file("log").history:
            blocks = {
                (change.slot, block): disk.blocks(change.slot, block, block + 1)[0]
                for changes in disk.logged.values()
                if all(change.kind is not Kind.INTENT for change in changes)
                for change in changes
                if change.kind is Kind.DATA
                for block in range(change.first, change.first + len(change.sums))
            }
            rows = {name: disk.layouts.get(name) for _, _, batch in disk.records for name in batch.shards}
            named = {
                place: data for place, data in blocks.items() if any(_named(disk, place[0] + place[1] * PAGE, PAGE))
            }
            self._left[packs] = rows, named

    def _opened(self, packs):
        """The node starts with the last version of each layout and block in its log."""
        rows, blocks = self._left.pop(packs, ({}, {}))
        if (disk := self._stored(packs)) is None:
            return
        what = f"{_name(disk)} has replayed its log, but lacks the last"
        for name, layout in rows.items():
            found = packs.pending.shards.get(name, disk.indexed.get(name))
            assert (found and found.row()) == (layout and layout.row()), f"{what} layout of {name}"
        live = Live(disk.host, packs, None)
        for (slot, block), data in blocks.items():
            assert live.blocks(slot, block, block + 1) == data, f"{what} write to block {block} of slot {slot:x}"
        kernel.marks["rule: a replay has the last writes"] += bool(blocks)


def _rehearse(disk):
    """A start would find the same records now, and replay them to the same blocks. Only this rule reads files."""
    left, what = log_format.read_log(disk.directory), f"after a power cut, {_name(disk)} would"
    assert not left.damage, f"{what} find that {left.damage}"
    rows = replay.rows_of(left.records)
    for name, row in rows.shards.items():
        assert (row and disk.layout_of(row)) is disk.layouts.get(name), f"{what} lack the last layout of {name}"

    def stored(address, length):
        data, sums = disk.without(NEVER).blocks(address, 0, -(-length // PAGE))
        return memoryview(data)[:length], sums

    for slot, found in replay.blocks_of(left.records, rows, stored).slots.items():
        for block in {*found.sums, *found.punched}:
            if any(layout.layers[block] == layer for _, layout, layer in disk.users.get(slot, ())):
                data, (known,) = disk.blocks(slot, block, block + 1)
                is_right = found.sums.get(block) == known and data.startswith(found.data.get(block, b""))
                assert is_right and block not in found.punched, (
                    f"{what} lack the last write to block {block} of slot {slot:x}"
                )
    kernel.marks["rule: a replay would have the last writes"] += 1


def _name(disk):
    return f"{disk.host.name}:{disk.directory}"


def _named(disk, address, length):
    """The slot, the block and the name for each block in this range that a durable layout has."""
    for slot, users in disk.users.items():
        if slot < address + length and address < slot + len(users[0][1].layers) * PAGE:
            first = max(0, address - slot) // PAGE
            for name, layout, layer in users:
                for block, its_layer in enumerate(layout.layers[first : -(-(address + length - slot) // PAGE)], first):
                    if its_layer == layer:
                        yield slot, block, name


def _check_blocks(disk, changes, what):
    """The blocks of these changes match their checksums. Returns the name, layout, first block and end of each run."""
    touched, runs = {}, []
    for change in changes:
        touched.setdefault(change.slot, set()).update(range(change.first, change.first + len(change.sums)))
    for slot, blocks in touched.items():
        for name, layout, layer in disk.users.get(slot, ()):
            for first, end in runs_of(block for block in blocks if layout.layers[block] == layer):
                bad = disk.bad_block(layout, first, end)
                assert bad is None, f"{_name(disk)} {what}, but a power cut would corrupt block {bad} of {name}"
                runs.append((name, layout, first, end))
    return runs
