"""Compares a backup with the snapshot that it was made from. It reads every block, and trusts no earlier backup."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from sheepdog.api import TagNotFound
from sheepdog_backup.blocks import EMPTY, Block, load_block, unpack_list
from sheepdog_backup.cluster import Source, State, exists, span, state_id
from sheepdog_backup.manifests import GROUP, Backup
from sheepdog_backup.ranges import Range, joined
from sheepdog_backup.saving import TRANSFERS, tag_of
from sheepdog_backup.storing import is_hole
from sheepdog_backup.vault import HOLE, Vault


def snapshot_of(vault: Vault, backup: Backup, states: Iterable[State]) -> State | None:
    """Finds the snapshot that the backup was made from, even if it was renamed, among the states of its cluster."""
    if backup.state:
        return next((state for state in states if state_id(state) == backup.state), None)
    wanted = (backup.name, tag_of(vault, backup.snapshot))  # a backup may have no id
    return next((state for state in states if (state.name, state.tag) == wanted), None)


def compare(
    vault: Vault, source: Source, backup: Backup, state: State, advance: Callable[[int], None] = lambda amount: None
) -> list[Range]:
    """Where the backup differs from the snapshot. Only the chunks of patched blocks are read; ``check`` reads all.

    :param advance: receives the number of bytes of each read.
    :raises Damaged: a list of the backup is damaged, or a chunk of a patched block.
    :raises RequestError: the snapshot cannot be read, or was deleted meanwhile.
    """
    if (backup.size_bytes, backup.object_bytes) != (state.size_bytes, state.object_bytes):
        return [Range(0, max(backup.size_bytes, state.size_bytes))]
    owners = memoryview(source.owners(state.vid, span(state))).cast("I")
    size, blocks = backup.block_bytes, backup.object_bytes // backup.block_bytes

    def matches(number: int, stored: Block) -> bool:
        index, block = divmod(number, blocks)
        data = source.read(owners[index], index, block * size, size)
        if stored.patches:
            return load_block(vault, stored) == data
        return stored.base == (HOLE if is_hole(data) else vault.digest(data))

    differing: list[int] = []
    with ThreadPoolExecutor(TRANSFERS, "transfer") as pool:
        for group in sorted({*range(-(-len(owners) * blocks // GROUP)), *backup.lists}):
            listed = unpack_list(vault.load(backup.lists[group])) if group in backup.lists else ()
            stored = dict(enumerate(listed, group * GROUP))
            numbers = range(group * GROUP, min((group + 1) * GROUP, len(owners) * blocks))
            used = [number for number in numbers if owners[number // blocks]]
            expected = [stored.pop(number, EMPTY) for number in used]
            for number, equal in zip(used, pool.map(matches, used, expected), strict=True):
                advance(size)
                if not equal:
                    differing.append(number)
            differing += [number for number, block in stored.items() if block != EMPTY]
    if not exists(source, state):
        raise TagNotFound("its snapshot was deleted while it was read")
    return joined(Range(number * size, (number + 1) * size) for number in differing)
