"""Puts an object together block by block, if too few of its shards are intact as a whole. Only thin clusters do so.

A node lists the bad blocks of its shard, and the others are read as usual. For the bad ones, every member is asked for
what it has at that place, in any version (``block_solver``). That includes related volumes, because a copy after a
snapshot inherits a bad block. A block that cannot be determined stays bad in the new shards (``bad_blocks``), and the
scrub tries it again when the members change. That needs checksums by which to recognize the right content. They may
be lost, or an absent replica may have an interrupted write that they lack. No shard is rebuilt then while an absent
node may have the block, so that the object does not change until that node is back. An object that needs no rebuild
does change meanwhile. The records of changed blocks then show which stale version still has the current one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from typing import NamedTuple, TypeAlias

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, INSIDE, block_count
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer, BadBlocks, Checksums, Found
from sheepdog.daemon.repair.recovery.peer_queries import (
    BLOCKS_MAX,
    Ask,
    BadBlocksQuery,
    BlocksQuery,
    GoodBlocksQuery,
    StaleBlocksQuery,
    UnchangedQuery,
)
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex, VersionReader
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer import bad_blocks
from sheepdog.daemon.repair.recovery.transfer.asking import NotUnderstood, require_checked
from sheepdog.daemon.repair.recovery.transfer.block_solver import checksums_of_row, solve
from sheepdog.daemon.repair.recovery.transfer.coded import shard_from
from sheepdog.daemon.repair.recovery.transfer.differences import runs_of
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, ShardQuestion, indexes
from sheepdog.daemon.repair.recovery.transfer.patch import Patch, placed
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model.ids import data_oid, index_of, is_data, vid_of
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result

RELATIVES_SENT = 4  # objects of related volumes whose blocks a node offers

Place: TypeAlias = tuple[NodeId, int]  # a node and a shard index
Versions: TypeAlias = list[tuple[int, list[bytes]]]  # each with its shard index and the blocks that were asked for


@dataclass(slots=True)
class Shard:
    """The content of a shard, with zeros in place of its bad blocks.

    :param divergent: another replica may have a write that the checksums of those blocks lack.
    """

    index: int
    content: Buffer
    bad: BadBlocks = field(default_factory=dict)
    verified: bool = True
    reserved: bool = False
    divergent: bool = False

    def block(self, number: int) -> Buffer:
        return memoryview(self.content)[number << 12 :][:BLOCK_BYTES]

    def pack(self) -> bytes:
        """See ``bad_blocks.pack``."""
        return bad_blocks.pack(self.content, self.bad, verified=self.verified, reserved=self.reserved)


class Repair(NamedTuple):
    """What the replica nodes of an object should get.

    :param replacements: the shards that differ from what their nodes have, by position in the placement.
    :param damaged: the number of shards that were missing or wrong.
    :param incomplete: the number of those that still have bad blocks afterwards.
    """

    replacements: dict[int, Shard]
    damaged: int
    incomplete: int


@dataclass(eq=False, repr=False)
class Salvage:
    """Asks for and serves the blocks of damaged shards, on a node that has a store.

    The methods that ask raise ``TransportError`` if a node does not answer, and OLD_NODE_VER in a new epoch.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _executor: Executor
    _index: StaleIndex
    _reader: VersionReader
    _unproven: UnprovenReplicas
    _ask: Ask
    _finder: Finder
    _references: ReferenceChecker

    def _is_usable(self, placement: Placement) -> bool:
        by_block = placement.scheme.field_polynomial and not placement.shard_bytes & INSIDE
        return self._state.thin and bool(placement.identical or by_block)

    async def fetch(self, oid: int, placement: Placement) -> Shard | None:
        """The replica that this node lacks, from damaged ones; ``None`` unless it can be made from current ones."""
        try:
            sources = await self._search(oid, placement, skip_own=True) if self._is_usable(placement) else []
        except NotUnderstood:
            return None
        wanted = await self._assemble(oid, placement, sources, [(sources[0].index, None)]) if sources else None
        return wanted[0] if wanted else None

    async def plan(self, oid: int, placement: Placement) -> Repair | None:
        """As ``fetch``, for all replica nodes. The caller is alone in the object's queue, with no change undecided."""
        if not self._is_usable(placement):
            return None
        nodes, order, found = placement.replica_nodes, indexes(placement), None
        try:
            answers = await each(
                {
                    at: partial(self._read, node, ShardKey(oid, order[at]), placement, LIVE)
                    for at, node in enumerate(nodes)
                }
            )
            present = [_shard(index, answers[at]) for at, index in enumerate(order)]
            sources = [one for one in present if one is not None]
            if placement.identical and oid in self._unproven:
                sources.reverse()  # ours, which may lack a write, counts last
            skip_own = present[nodes.index(self._state.me.id)] is None
            if len(sources) < placement.scheme.shards_to_read:
                sources = await self._search(oid, placement, skip_own=skip_own)
            elif None in present and any(one.divergent or not all(one.bad.values()) for one in sources):
                found, others = await self._find(oid, placement, self._finder.ask, skip_own=skip_own)
                sources += self._missing_ones(dict(zip(zip(nodes, order, strict=True), present, strict=True)), others)
        except NotUnderstood:
            return None
        targets = list(zip(order, present, strict=True))
        if not sources or (wanted := await self._assemble(oid, placement, sources, targets, found)) is None:
            return None
        for node, new, old in zip(nodes, wanted, present, strict=True):
            if old is None and new.bad:
                await self._require_missing(node, ShardKey(oid, new.index), placement)
        replacements = {
            at: new
            for at, (new, old) in enumerate(zip(wanted, present, strict=True))
            if old is None or old.bad.keys() != new.bad.keys() or old.content != new.content
        }
        incomplete = {at for at, one in enumerate(wanted) if one.bad}
        return Repair(replacements, len(incomplete.union(replacements)), len(incomplete))

    async def _require_missing(self, node: NodeId, key: ShardKey, placement: Placement) -> None:
        """The node may have recovered its replica meanwhile, from a stale version that is gone now."""
        if (await self._finder.ask(node, key, placement, LIVE, length=0)).version == LIVE:
            raise TransportError(f"oid={key.oid:016x} has arrived on node {node.text} during its repair")

    async def _search(self, oid: int, placement: Placement, *, skip_own: bool) -> list[Shard]:
        """As many shards of the newest version as are needed to read it, or none."""
        found, answers = await self._find(oid, placement, self._read, skip_own=skip_own)
        if len(found.parts) < placement.scheme.shards_to_read or not await self._references.again(oid, found.version):
            return []
        return [one for (_, index), answer in answers.items() if (one := _shard(index, answer))]

    def _missing_ones(self, current: Mapping[Place, Shard | None], answers: Mapping[Place, Answer]) -> list[Shard]:
        """The shards of a search that the ``current`` replica nodes lack. Maybe no checksum can prove them.

        They are on former nodes or on returned ones, or a replica node has fetched its own since it was asked.
        """

        def may_lack_writes(place: Place, answer: Answer) -> bool:
            return answer.suspect or (place in current and self._state.epoch <= answer.version < LIVE)

        new = {place: answer for place, answer in answers.items() if current.get(place) is None}
        shards = (_shard(place[1], answer) for place, answer in new.items() if not may_lack_writes(place, answer))
        return list(filter(None, shards))

    async def _find(
        self, oid: int, placement: Placement, ask: ShardQuestion, *, skip_own: bool
    ) -> tuple[Found, dict[Place, Answer]]:
        """As ``Finder.find``, with the whole answer of each source."""
        answers: dict[Place, Answer] = {}

        async def noting(node: NodeId, key: ShardKey, placement: Placement, older: int) -> Answer:
            answer = answers[node, key.index] = await ask(node, key, placement, older)
            return answer

        found = await self._finder.find(oid, placement, placement.scheme.shards_to_read, skip_own=skip_own, ask=noting)
        return found, {(node, index): answers[node, index] for index, (node, _) in found.sources.items()}

    async def _read(self, node: NodeId, key: ShardKey, placement: Placement, older: int) -> Answer:
        """As ``Finder.ask``, but it also returns the good blocks of a corrupt shard.

        :raises NotUnderstood: the node cannot list bad blocks, and so could not store any either.
        """
        listed = await self._query(node, BadBlocksQuery(self._state.epoch, key.oid, key.index, older))
        size, version = messages.integer(listed, "size"), messages.integer(listed, "version")
        changed = TransportError(f"oid={key.oid:016x} has changed on node {node.text} while it was read")
        if not (bad := bad_blocks.unpack_list(listed.get("bad"), size)):
            if (answer := await self._finder.ask(node, key, placement, older)).corrupt:
                raise changed
            return answer
        runs = runs_of(set(range(block_count(size))).difference(bad), size)
        about = await self._finder.ask(node, key, placement, version, length=0)  # the search needs all that this says
        data = (await self._finder.ask_ranges(node, key, placement, version, runs)).content
        if data is None or about.version != version:
            raise changed
        content = Patch(size, placed(data, runs), base=lambda: bytearray(size)).content()
        verified, reserved, divergent = (bool(listed.get(name)) for name in ("verified", "reserved", "divergent"))
        suspect = about.suspect and version != LIVE  # a live one is suspect only for its bad blocks
        return replace(
            about, content=content, vouched=verified, reserved=reserved, suspect=suspect, bad=bad, divergent=divergent
        )

    async def _query(self, node: NodeId, query: BadBlocksQuery | BlocksQuery) -> Fields:
        if query.epoch != self._state.epoch:
            raise RequestError("the epoch changed", result=Result.OLD_NODE_VER)
        try:
            return await self._ask(node, query)
        except SheepdogError as error:
            if error.result == Result.INVALID_PARMS:
                raise NotUnderstood(f"node {node.text} cannot repair by block") from error
            raise TransportError(f"node {node.text} cannot send blocks of oid={query.oid:016x}: {error}") from error

    async def _assemble(
        self,
        oid: int,
        placement: Placement,
        sources: Sequence[Shard],
        targets: Sequence[tuple[int, Shard | None]],
        found: Found | None = None,
    ) -> list[Shard] | None:
        """The best content for each target, which is a shard index and what its node has now.

        It is ``None`` if a new shard would give up a block for good that an absent node may have.

        :param sources: current shards, enough to read the object. Verified ones count first, and then intact ones.
        :param found: the search for intact shards, if the caller has made it already.
        """
        scheme, ranked = placement.scheme, sorted(sources, key=lambda one: 0 if one.verified else 1 + bool(one.bad))
        base = ranked[: scheme.shards_to_read]
        rows = {block: _row(block, ranked) for block in sorted({block for one in base for block in one.bad})}
        open_rows = [block for block, (intact, _) in rows.items() if len(intact) < len(base)]
        for first in range(0, len(open_rows), BLOCKS_MAX):
            blocks = open_rows[first : first + BLOCKS_MAX]
            if placement.identical and any(len(rows[block][1]) > 1 for block in blocks):
                # A write whose record was torn may have reached another node too, which has kept its checksum.
                offered = await self._candidates(GoodBlocksQuery, oid, placement, blocks)
                for block, good in zip(blocks, offered, strict=True):
                    known = rows[block][1]
                    rows[block] = {at: data for at, data in good if bad_blocks.as_found(data) <= known}, known
            offered = await self._candidates(BlocksQuery, oid, placement, blocks)
            for block, candidates in zip(blocks, offered, strict=True):
                fitting = [pair for pair in candidates if len(pair[1]) == len(base[0].block(block))]
                rows[block] = await self._executor.run(partial(solve, scheme, *rows[block], fitting)), rows[block][1]
            if blocks := [block for block in blocks if len(rows[block][0]) < len(base)]:
                for block, unchanged in (await self._unchanged(oid, placement, blocks)).items():
                    whole = {index: data for index, data in unchanged if len(data) == len(base[0].block(block))}
                    rows[block] = {**whole, **rows[block][0]}, rows[block][1]
        is_divergent = any(one.divergent for one in sources)
        lost = (known for certain, known in rows.values() if len(certain) < len(base))
        is_unprovable = any(is_divergent or len(dict(known)) < len(base) for known in lost)
        if is_unprovable and any(present is None for _, present in targets):
            found = found or await self._finder.find(oid, placement, len(base), skip_own=False)
            if found.awaited:
                return None

        def compute(index: int, present: Shard | None) -> Shard:
            content, bad = bytearray(shard_from(scheme, {one.index: one.content for one in base}, index)), {}
            for block, (certain, known) in rows.items():
                place = memoryview(content)[block << 12 :][:BLOCK_BYTES]
                if len(certain) >= len(base):
                    place[:] = shard_from(scheme, certain, index)
                elif index in certain:
                    place[:] = certain[index]
                elif present is not None and block not in present.bad and len(present.block(block)) == len(place):
                    place[:] = present.block(block)  # it is unverified, and may be all that is left
                else:
                    place[:], bad[block] = bytes(len(place)), known
            verified = all(one.verified for one in (*base, present) if one is not None)
            return Shard(index, content, bad, verified, any(one.reserved for one in base))

        return await self._executor.run(lambda: [compute(*target) for target in targets])

    async def _unchanged(self, oid: int, placement: Placement, blocks: list[int]) -> dict[int, list[tuple[int, bytes]]]:
        """As ``_candidates``, from the stale versions since which a row has not changed. They need no checksum."""
        query, need = UnchangedQuery(self._state.epoch, oid, 0, blocks), placement.scheme.shards_to_read
        answers = await each({node: partial(self._query_if_known, node, query) for node in placement.replica_nodes})
        records = [messages.sequence(answer, "since") for answer in answers.values() if "since" in answer]
        by_epoch: dict[int, list[int]] = {}
        for block, *epochs in zip(blocks, *records, strict=True) if len(records) >= need else ():
            by_epoch.setdefault(sorted(epochs)[need - 1], []).append(block)  # so many shards determine the row
        found: dict[int, list[tuple[int, bytes]]] = {}
        for since, some in by_epoch.items():
            if since < query.epoch:
                offered = await self._candidates(partial(StaleBlocksQuery, since=since), oid, placement, some)
                found.update(zip(some, offered, strict=True))
        return found

    async def _query_if_known(self, node: NodeId, query: BlocksQuery) -> Fields:
        try:
            return await self._query(node, query)
        except NotUnderstood:
            return {}

    async def _candidates(
        self, kind: Callable[[int, int, int, list[int]], BlocksQuery], oid: int, placement: Placement, blocks: list[int]
    ) -> list[list[tuple[int, bytes]]]:
        """For each of these blocks, what the members have there, with the shard index."""
        query = kind(self._state.epoch, oid, 0 if placement.identical else placement.copies, blocks)
        answers = await each(
            {node.id: partial(self._query_if_known, node.id, query) for node in self._state.ring.with_disks}
        )
        versions = [
            version
            for field_name in ("versions", "related")  # the solver tries only so many combinations, from the first on
            for answer in answers.values()
            if field_name in answer
            for version in messages.sequence(answer, field_name)
        ]
        return [[(index, its[at]) for index, its in versions] for at in range(len(blocks))]

    # ---- answering

    async def answer(self, query: BadBlocksQuery | BlocksQuery) -> Fields:
        """:raises RequestError: AGAIN, this node is in another epoch."""
        if not self._state.serving or query.epoch != self._state.epoch:
            raise RequestError("the members are changing", result=Result.AGAIN)
        if isinstance(query, StaleBlocksQuery):
            return {"versions": await self._executor.run(partial(self._read_versions, query, query.oid))}
        if isinstance(query, BlocksQuery):
            return await self._executor.run(
                lambda: {"versions": self._read_versions(query, query.oid), "related": self._read_related(query)}
            )
        require_checked(self._shards, key := ShardKey(query.oid, query.index))
        is_divergent = key.index == REPLICA and self._shared.divergent.marked(key.oid)  # a shard's write is rolled back
        return await self._executor.run(partial(self._list_bad_blocks, key, query.since)) | {"divergent": is_divergent}

    def _list_bad_blocks(self, key: ShardKey, since: int) -> Fields:
        was_torn = self._shared.progress.was_torn(self._shared.removed_nodes)
        found, version = self._reader.read_bad_blocks(key, since, was_torn=was_torn)
        size, bad = found or (0, {})
        return {
            "version": version, "size": size, "bad": bad_blocks.pack_list(bad),
            "verified": bool(bad) and self._reader.vouched(key, version, 0, size),
            "reserved": bool(bad) and self._reader.reserved(key, version),
        }  # fmt: skip

    def _read_related(self, query: BlocksQuery) -> Versions:
        """The same place in the nearest related volumes of which this node has that object."""
        distances = self._state.relatives(vid_of(query.oid)) if is_data(query.oid) else {}
        vids = sorted(distances.keys() - {vid_of(query.oid)}, key=lambda vid: (distances[vid], vid))
        found = (self._read_versions(query, data_oid(vid, index_of(query.oid))) for vid in vids)
        return list(chain.from_iterable(islice(filter(None, found), RELATIVES_SENT)))

    def _read_versions(self, query: BlocksQuery, oid: int) -> Versions:
        keys = [ShardKey(oid, index) for index in range(query.shards)] or [ShardKey(oid)]
        read = partial(bad_blocks.read_blocks, self._shards.store, only_good=isinstance(query, GoodBlocksQuery))

        def is_wanted(epoch: int | None) -> bool:
            if not isinstance(query, StaleBlocksQuery):
                return True
            return epoch is not None and query.since <= epoch < query.epoch and epoch > self._shared.progress.doubted

        return [
            (key.index, blocks)
            for key in keys
            for epoch in (None, *self._index.epochs(key))
            if is_wanted(epoch) and (blocks := read(key, epoch, query.blocks))
        ]


def _shard(index: int, answer: Answer) -> Shard | None:
    if answer.content is None:
        return None
    return Shard(index, answer.content, answer.bad, answer.vouched, answer.reserved, answer.divergent)


def _row(block: int, shards: Sequence[Shard]) -> tuple[Mapping[int, Buffer], Checksums]:
    """The good blocks of a row, and its checksums. An unverified replica has to match those of a corrupt one."""
    bad = [(one.index, one.bad[block]) for one in shards if block in one.bad]
    intact: dict[int, Buffer] = {}
    for one in shards:
        if block not in one.bad and (one.verified or one.index not in dict(bad)):
            intact.setdefault(one.index, one.block(block))
    return intact, checksums_of_row(intact, bad)
