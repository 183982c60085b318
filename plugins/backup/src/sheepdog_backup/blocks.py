"""How a block of a volume is stored: as a base chunk, and up to ``PATCHES_MAX`` patches that apply to it in order.

A patch is a chunk with the ranges of the block that have changed. A list names all chunks of each of its blocks, so no
backup depends on the record or the lists of another one. docs/reference/backup-format.md specifies the encodings.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import NamedTuple

from sheepdog_backup.ranges import Range
from sheepdog_backup.vault import HOLE, NAME_BYTES, Vault

PATCHES_MAX = 8
WITH_PATCHES = b"\xff" * NAME_BYTES  # starts a list in which a block has patches
_BLOCK = Struct(f"<{NAME_BYTES}sB")  # base, number of patches
_PATCH = Struct(f"<{NAME_BYTES}sI")  # name, size
_RANGE = Struct("<II")  # offset, length; the data follows


class Patch(NamedTuple):
    """A chunk that replaces ``size_bytes`` bytes of a block."""

    name: bytes
    size_bytes: int


class Block(NamedTuple):
    """An entry of a list. A block of zeros has the base ``HOLE`` and no patches."""

    base: bytes
    patches: tuple[Patch, ...] = ()

    @property
    def chunks(self) -> list[bytes]:
        """The names of all chunks that the block needs."""
        return [] if self.base == HOLE else [self.base, *(patch.name for patch in self.patches)]


EMPTY = Block(HOLE)


def pack_list(blocks: Sequence[Block]) -> bytes:
    """The list, without the empty blocks at its end. Without patches it has the format of version 1."""
    end = len(blocks)
    while end and blocks[end - 1] == EMPTY:
        end -= 1
    if not any(block.patches for block in blocks):
        return b"".join(block.base for block in blocks[:end])
    return WITH_PATCHES + b"".join(
        _BLOCK.pack(base, len(patches)) + b"".join(_PATCH.pack(*patch) for patch in patches)
        for base, patches in blocks[:end]
    )


def unpack_list(data: bytes) -> Iterator[Block]:
    """The blocks in a list."""
    if not data.startswith(WITH_PATCHES):
        yield from (Block(data[at : at + NAME_BYTES]) for at in range(0, len(data), NAME_BYTES))
        return
    at = len(WITH_PATCHES)
    while at < len(data):
        base, count = _BLOCK.unpack_from(data, at)
        first, at = at + _BLOCK.size, at + _BLOCK.size + count * _PATCH.size
        yield Block(base, tuple(map(Patch._make, _PATCH.iter_unpack(data[first:at]))))


def pack_patch(content: bytearray, ranges: Sequence[Range]) -> bytes:
    """The patch that gives these ranges of a block the bytes that they have in ``content``."""
    return b"".join(_RANGE.pack(begin, end - begin) + content[begin:end] for begin, end in ranges)


def apply_patch(content: bytearray, patch: bytes) -> list[Range]:
    """Writes the patch into the content of a block, and returns the ranges that it has replaced."""
    ranges, at = [], 0
    while at < len(patch):
        offset, length = _RANGE.unpack_from(patch, at)
        at += _RANGE.size + length
        content[offset : offset + length] = patch[at - length : at]
        ranges.append(Range(offset, offset + length))
    return ranges


def load_block(vault: Vault, block: Block) -> bytes:
    """The content of a block that is not empty.

    :raises Damaged: one of its chunks is missing or corrupt.
    """
    if not block.patches:
        return vault.load(block.base)
    content = bytearray(vault.load(block.base))
    for patch in block.patches:
        apply_patch(content, vault.load(patch.name))
    return bytes(content)


def patches_to_keep(patches: Sequence[Patch], new_bytes: int) -> int:
    """How many of the oldest patches stay as they are when a new one is added. The others are merged into the new one.

    Nothing is merged until the limit is reached. Then the merge starts at the first patch that is no larger than all
    later ones together, so that a large patch is rarely stored again. This is size-tiered compaction.
    """
    if len(patches) < PATCHES_MAX:
        return len(patches)
    sizes = [*(patch.size_bytes for patch in patches), new_bytes]
    return next((at for at in range(PATCHES_MAX) if sizes[at] <= sum(sizes[at + 1 :])), PATCHES_MAX - 1)
