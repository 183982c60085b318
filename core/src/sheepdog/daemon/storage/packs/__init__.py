"""The store of a thin cluster, in which a shard takes only the blocks that were written to it.

Each disk keeps its blocks in a few large sparse files, the *packs*. A shard gets a *slot* there: a range of its own
size, in which block ``n`` always lies at position ``n``. The file system allocates the space, so this package needs no
allocator. The shard's *layout* says for each block which slot has it, or that it is a hole. A snapshot's successor
starts with a copy of the layout, and writes to a slot of its own. The layouts are rows of an SQLite database, the
*index*. Shards that may share blocks form a *family*.

Three rules keep this safe across a power loss:

1. Data is flushed before the layout that names it is committed (``disk``).
2. A block is overwritten in place only if its slot is *private*, that is, no other shard refers to it (``transfers``).
3. A block is freed, or its slot becomes private again, only after the last other reference is durably gone
   (``reclaim``).

docs/internals/thin-store.md has the design, and docs/reference/on-disk.md the format. Other packages use ``store``.
"""
