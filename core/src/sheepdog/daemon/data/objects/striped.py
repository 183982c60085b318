"""Reads and writes of erasure-coded objects.

The redundancy scheme (a plugin) maps an object's bytes to its shards, and this module transfers them. Shard ``k``
belongs to the node with placement index ``k``.

The writes to one object are made in *rounds*. A round is an exclusive change at the primary, so that the
read-modify-write of partial stripes sees no other writer. It takes, in order, all writes that arrived during the
previous round. Their stripes are read together. Each node gets one request with all pieces of its shard, and responds
after one flush. So the more writes are waiting, the less each one costs. After a crash, a round is kept or rolled back
as a whole (``striped_undo``).

If the scheme has a stripe unit, a round reads only the units that it does not replace, and writes only the changed
units and the parity. A node whose shard does not change gets an empty change. The decision on an interrupted round
needs every node's last record to be of that round: an older record might be taken for the last, and rolled back.

A gateway that holds the object's write lease (``leases``) makes the rounds in place of the primary.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise, starmap
from struct import Struct
from typing import Any, NamedTuple, TypeAlias

from sheepdog.contracts.redundancy import RedundancyScheme, ShardRange
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.primary import MOVED, Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.objects.striped_undo import BORROWED, ShardUndo
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE, collect, worse
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.undo_memory import Pieces
from sheepdog.daemon.state import SheepState
from sheepdog.wire.extensions import STRIP_WRITE
from sheepdog.wire.header import Response
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import ForwardedRead, ShardChange, ShardRead
from sheepdog.wire.results import Result

ROUND_BYTES_MAX = 8 << 20  # per round, so that its undo records fit into the journals many times
ROUND_WRITES_MAX = 128
_COUNT = Struct("<H")
_PIECE = Struct("<QI")

ReadDone: TypeAlias = Callable[[int, Any], None]
Span: TypeAlias = tuple[int, int]  # start, end


class Striped:
    """Reads and writes the shards of erasure-coded objects."""

    def __init__(
        self,
        state: SheepState,
        primary: Primary,
        peers: PeerPool,
        shards: Shards | None,
        start: int = 0,
    ) -> None:
        """:param start: a number that grows with each start of this sheep."""
        self._state = state
        self._primary = primary
        self._peers = peers
        self._shards = shards
        self.undo = ShardUndo(state, primary.divergent, peers, shards, start)

    # ---- reads

    def read(self, oid: int, offset: int, length: int, placement: Placement, done: ReadDone) -> None:
        """Calls ``done(SUCCESS, bytes)``. The object's primary computes the bytes whose shards are missing.

        It also serves reads of a possibly divergent object, so that no client sees a change that is then rolled back.
        """
        if oid in self._primary.divergent.oids:
            self.read_computed(oid, offset, length, placement, done)
            return
        self._read(oid, offset, length, placement, done, compute=False)

    def _read(self, oid: int, offset: int, length: int, placement: Placement, done: ReadDone, *, compute: bool) -> None:
        unit = placement.unit_bytes
        if not unit or placement.short or not 0 < length <= unit - offset % unit:
            _StripedRead(self, oid, offset, length, placement, done, compute=compute).start()
            return
        (part,) = placement.scheme.plan_read(offset, length, range(placement.copies)) or ()

        def read(result: int, data: Any) -> None:  # Any: the bytes on success
            if result:
                _StripedRead(self, oid, offset, length, placement, done, compute=compute).without(part.index, result)
            else:
                done(0, data)

        self.read_shard(oid, part, placement, read)

    def read_computed(self, oid: int, offset: int, length: int, placement: Placement, done: ReadDone) -> None:
        """As ``read``, but the primary computes the bytes from any sufficient shards, in an exclusive change.

        Shards from before and after a change do not fit together. The read therefore waits for running changes, and
        first rolls back or keeps an interrupted one as a whole.
        """
        if placement.identical or placement.ring is not self._state.ring:
            done(Result.OLD_NODE_VER, None)  # a move may have replaced the shards with replicas since the read began
            return
        if not placement.here:
            if placement.primary_link is None:
                done(Result.NETWORK_ERROR, None)
                return

            def answered(response: Response) -> None:
                done(response.result, response.body)

            message = ForwardedRead(oid, offset, length, placement.copies, placement.policy)
            placement.primary_link.request(message, self._state.epoch, answered)
            return
        found: list[Any] = []  # Any: the bytes on success
        if self._needs_resync(oid, placement):
            done = self._primary.recovery.hurried(oid, done)

        def start(finish: Done) -> None:
            def read(result: int, data: Any) -> None:  # Any: as above
                found.append(data)
                finish(result)

            def tried(result: int, data: Any) -> None:  # Any: as above
                resyncer = self._primary.recovery.resyncer
                if result == Result.NO_OBJ and resyncer is not None and oid in resyncer.no_room:
                    resyncer.decode(oid, offset, length, read)  # the shards' nodes have no space for them
                else:
                    read(result, data)

            def read_the_rest(result: int, data: Any) -> None:  # Any: as above
                read(Result.NETWORK_ERROR if result == Result.NO_OBJ else result, data)

            def resolved(result: int) -> None:
                if result == Result.NO_SPACE:  # a full node cannot roll its shard back, and refuses to read it
                    self.read_alone(oid, offset, length, placement, read_the_rest)
                elif result:
                    read(result, None)
                else:
                    self.read_alone(oid, offset, length, placement, tried)

            if placement.ring is not self._state.ring:
                resolved(Result.OLD_NODE_VER)  # another primary may have a change under way, which must not be decided
            elif not self._needs_resync(oid, placement):
                resolved(0)  # all earlier changes are complete, and the queue holds back later ones
            else:
                self.undo.resolve(oid, placement.scheme.shards_to_read, resolved)

        self._primary.queues.enter(oid, start, lambda result: done(result, found[0] if found else None))

    def _needs_resync(self, oid: int, placement: Placement) -> bool:
        """As ``Recovery.needs_resync``, but an object whose nodes have only lost a follower needs none."""
        recovery = self._primary.recovery
        if not recovery.needs_resync(oid):
            return False
        has_stayed = placement.is_on_kept_ring and 0 in placement.positions and recovery.is_kept_ring_intact()
        return not has_stayed or oid in self._primary.divergent.oids

    def read_alone(self, oid: int, offset: int, length: int, placement: Placement, done: ReadDone) -> None:
        """As ``read_computed``, as part of an exclusive change. The object must have no interrupted change."""
        self._read(oid, offset, length, placement, done, compute=True)

    def read_shard(self, oid: int, part: ShardRange, placement: Placement, done: Callable[[int, Any], None]) -> None:
        """Reads a range of one shard from its node. The shard of a vacant position is missing."""
        if (node := placement.positions.get(part.index)) is None:
            done(Result.NO_OBJ, None)
            return
        if node == self._state.me.id and self._shards is not None:
            if self.undo.is_half_way(oid):
                done(Result.NETWORK_ERROR, None)
            else:
                self._shards.read(ShardKey(oid, part.index), part.offset_bytes, part.length_bytes, done)
            return

        def answered(response: Response) -> None:
            done(response.result, response.body)

        message = ShardRead(oid, part.offset_bytes, part.length_bytes, part.index, placement.policy)
        self._peers.link(node).request(message, self._state.epoch, answered)

    # ---- writes

    def write(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """Writes to an existing object, and updates its parity. ``MOVED`` is as in ``Primary.write``."""
        if len(data) > ROUND_BYTES_MAX:
            self._write_in_parts(oid, offset, memoryview(data), placement, done)
            return
        write = StripeWrite(offset, data, placement, self.hurried(oid, placement, done))
        # Only the last round can take the write. Joining an earlier one could overtake a removal, creation or lease.
        last = self._primary.queues.last_waiting(oid)
        if not (isinstance(last, _Round) and last.take(write)):
            round_ = _Round(self, oid, write)
            self._primary.queues.enter(oid, round_, round_.ended)

    def hurried(self, oid: int, placement: Placement, done: Done) -> Done:
        """Wraps the callback of a write, so that a resync which the write has to wait for is not throttled."""
        waits = placement.here and self._needs_resync(oid, placement)
        return self._primary.recovery.hurried(oid, done) if waits else done

    def write_now(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """As ``write``, as part of an exclusive change."""
        end = offset + len(data)
        view = memoryview(data)

        def part(at: int, stop: int) -> StripeWrite:
            return StripeWrite(at, view[at - offset : stop - offset], placement, done)

        self._write_in_turn(oid, starmap(part, pairwise(_cuts(offset, end))), done, 0)

    def discard_now(self, oid: int, offset: int, length: int, placement: Placement, done: Done) -> None:
        """Turns a range of an existing object into zeros that need no space, as part of an exclusive change.

        Whole stripes of zeros are zeros in every shard, parity included. They are discarded first, because the parity
        of the stripes at the ends may need space.
        """
        end = offset + length
        widen = placement.scheme.widen
        first, last = sum(widen(offset - 1, 1)) if offset else 0, widen(end, 1)[0]  # whole stripes lie between

        def part(at: int, stop: int) -> StripeWrite:
            return StripeWrite(at, bytes(stop - at), placement, done, discards=True)

        spans = sorted(pairwise(_cuts(offset, end, first, last)), key=lambda span: span[0] < first or span[1] > last)
        self._write_in_turn(oid, starmap(part, spans), done, 0)

    def _write_in_turn(self, oid: int, writes: Iterator[StripeWrite], done: Done, result: int) -> None:
        write = None if result else next(writes, None)
        if write is None:
            done(result)
        else:
            self._write_now(oid, [write], write.placement, partial(self._write_in_turn, oid, writes, done))

    def _write_in_parts(self, oid: int, offset: int, data: memoryview, placement: Placement, done: Done) -> None:
        """Splits a write that is too large for one round."""
        cuts = _cuts(offset, offset + len(data))
        one = collect(len(cuts) - 1, done)
        for at, stop in pairwise(cuts):
            self.write(oid, at, data[at - offset : stop - offset], placement, one)

    def _write_now(self, oid: int, round_: list[StripeWrite], placement: Placement, done: Done) -> None:
        primary = self._primary
        if not placement.here:
            if oid in primary.leased and oid not in primary.divergent.oids:
                self._write_whole(oid, round_, placement, done)
            else:
                done(MOVED)  # after a failed change, the next one would replace the records that roll it back
            return
        recovery = primary.recovery
        if recovery.resyncer is None or not self._needs_resync(oid, placement):
            self._write_whole(oid, round_, placement, done)
            return

        def resynced(result: int) -> None:
            if result:
                done(result)
            else:
                self._write_whole(oid, round_, placement, done)

        # Missing shards must be computed from shards of one version, so they are rebuilt before any shard changes.
        recovery.resyncer.resync(oid, resynced)

    def _write_whole(self, oid: int, round_: list[StripeWrite], placement: Placement, done: Done) -> None:
        """Writes the round as whole stripes, which the parity needs. First reads the parts that no write covers."""
        scheme = placement.scheme
        if len(round_) == 1:
            offset, data = round_[0].offset, round_[0].data
            if scheme.widen(offset, len(data)) == (offset, len(data)):
                self._send(Op.WRITE_PEER, oid, [(offset, data)], placement, done, discards=round_[0].discards)
                return
        segments = _Segments(round_, scheme, placement.unit_bytes)
        left = len(segments.to_read) + 1
        worst = 0

        def one(offset: int, result: int, old: Any) -> None:  # Any: the bytes on success
            nonlocal left, worst
            left -= 1
            if result:
                worst = worse(worst, result)
            elif old is not None:
                segments.fill(offset, old)
            if left:
                return
            if worst:
                done(worst)
                return
            for write in round_:
                segments.fill(write.offset, write.data)
            discards = round_[0].discards and segments.changed is not None
            self._send(Op.WRITE_PEER, oid, segments.made, placement, done, discards=discards, changed=segments.changed)

        for offset, length in segments.to_read:
            self.read_alone(oid, offset, length, placement, partial(one, offset))
        one(0, 0, None)

    def create_now(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """Creates the object's shards from ``data`` and zeros, as part of an exclusive change."""
        reserves = self._primary.preallocates(data)
        if not len(data):
            data = b"\0"  # a creation needs one stripe, and a stripe of zeros changes nothing
        wide_offset, wide_length = placement.scheme.widen(offset, len(data))
        if (wide_offset, wide_length) != (offset, len(data)):
            padded = bytearray(wide_length)
            padded[offset - wide_offset : offset - wide_offset + len(data)] = data
            data = padded
        self._send(Op.CREATE_AND_WRITE_PEER, oid, [(wide_offset, data)], placement, done, reserves=reserves)

    def _send(
        self,
        op: Op,
        oid: int,
        parts: list[tuple[int, Buffer]],
        placement: Placement,
        done: Done,
        *,
        discards: bool = False,
        reserves: bool = False,
        changed: list[Span] | None = None,
    ) -> None:
        """Sends each node its pieces of the parts, which are whole stripes.

        :param op: CREATE_AND_WRITE_PEER, which takes one part, or WRITE_PEER.
        :param discards: it is one part, and a piece of zeros needs no space. Without ``changed`` all of it is zeros.
        :param reserves: the new shards get all their space.
        :param changed: as in ``pieces_of``.
        """
        scheme = placement.scheme
        replica_nodes = placement.replica_nodes
        if len(replica_nodes) < scheme.shards_to_read:
            done(Result.SYSTEM_ERROR)
            return
        refused = self._primary.refusal(oid, placement)
        if refused:
            done(refused)
            return
        strangers = self.undo.strangers(replica_nodes) if op is Op.WRITE_PEER else None
        if strangers:

            def introduced(result: int) -> None:
                if result:
                    done(result)
                else:
                    self._send(op, oid, parts, placement, done, discards=discards, changed=changed)

            self.undo.introduce(strangers, introduced)
            return
        shards = pieces_of(scheme, parts, changed)
        epoch = self._state.epoch
        shard_bytes = placement.shard_bytes
        fan = self._primary.fan_out(oid, placement, done)
        if fan is None:
            return
        number = self.undo.number(fan.sequence)
        if op is Op.CREATE_AND_WRITE_PEER:
            self.undo.forget(oid)
        low_water = self._primary.divergent.low_water
        start = self.undo.start if placement.here else BORROWED
        links = iter(placement.links)
        for index in placement.positions:
            pieces = shards[index]
            ((offset, body),) = pieces if len(pieces) == 1 else ((0, pack_pieces(pieces)),)
            frees = discards and (changed is None or (len(body) > 0 and bytes(body) == bytes(len(body))))
            if index != placement.index:
                message = ShardChange(
                    op if len(pieces) == 1 else STRIP_WRITE, oid, offset, body, placement.copies, placement.policy,
                    index, sequence=number, low_water=low_water, sender_start=start, discards=frees,
                    reserves=reserves,
                )  # fmt: skip
                next(links).request(message, epoch, fan.answered)
                continue
            key = ShardKey(oid, index)
            if op is Op.CREATE_AND_WRITE_PEER:
                sparse = self._state.sparse(oid, reserve=reserves)
                self._primary.shards.create(key, offset, body, shard_bytes, sparse, fan.stored)
            else:
                self.undo.write(key, tuple(pieces), number, start, low_water, replica_nodes, fan.stored, discards=frees)


class StripeWrite(NamedTuple):
    """A write that waits for its round."""

    offset: int
    data: Buffer
    placement: Placement
    done: Done
    discards: bool = False


class _Round:
    """Writes that are made together. The round enters the queue with the first, and grows while it waits."""

    __slots__ = ("_oid", "_size_bytes", "_striped", "_writes")

    def __init__(self, striped: Striped, oid: int, first: StripeWrite) -> None:
        self._striped = striped
        self._oid = oid
        self._writes = [first]
        self._size_bytes = len(first.data)

    def take(self, write: StripeWrite) -> bool:
        """Adds the write to this round if it fits, and returns whether it did."""
        writes, size_bytes = self._writes, self._size_bytes + len(write.data)
        if (
            write.placement is not writes[0].placement
            or len(writes) >= ROUND_WRITES_MAX
            or size_bytes > ROUND_BYTES_MAX
        ):
            return False
        writes.append(write)
        self._size_bytes = size_bytes
        return True

    def __call__(self, finish: Done) -> None:
        self._striped._write_now(self._oid, self._writes, self._writes[0].placement, finish)

    def ended(self, result: int) -> None:
        for write in self._writes:
            write.done(result)


class _Segments:
    """The whole stripes that some writes touch, each once, in buffers.

    ``changed`` has the units that they touch, or is ``None`` if the scheme has no units.
    """

    __slots__ = ("_starts", "changed", "made", "to_read")

    def __init__(self, writes: list[StripeWrite], scheme: RedundancyScheme, unit: int) -> None:
        written = _merged([(write.offset, write.offset + len(write.data)) for write in writes])
        wide = _merged([_span(scheme.widen(start, end - start)) for start, end in written])
        self.changed: list[Span] | None = None
        if unit:
            self.changed = _merged([(start - start % unit, end + -end % unit) for start, end in written])
            kept = _without(wide, [(start + -start % unit, end - end % unit) for start, end in written])
        else:
            edges = [(edge, _span(scheme.widen(edge, 1))) for span in written for edge in span]
            kept = _merged([stripe for edge, stripe in edges if edge != stripe[0]])
        self.to_read = [(start, end - start) for start, end in kept]
        self.made: list[tuple[int, Buffer]] = [(start, bytearray(end - start)) for start, end in wide]
        self._starts = [start for start, _ in self.made]

    def fill(self, offset: int, data: Buffer) -> None:
        """Copies ``data`` into its segment. It must lie within one."""
        start, buffer = self.made[bisect_right(self._starts, offset) - 1]
        assert isinstance(buffer, bytearray) and offset + len(data) <= start + len(buffer), (offset, len(data), start)
        buffer[offset - start : offset - start + len(data)] = data


def _span(place: tuple[int, int]) -> tuple[int, int]:
    return place[0], place[0] + place[1]


def _merged(spans: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sorts the spans (start, end), and merges those that touch or overlap."""
    merged: list[tuple[int, int]] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged


def _without(spans: list[Span], holes: list[Span]) -> list[Span]:
    """The rest of the spans. Both lists are in order, and a hole lies in one span unless it is empty or inverted."""
    rest: list[Span] = []
    waiting = [hole for hole in reversed(holes) if hole[0] < hole[1]]
    for start, end in spans:
        at = start
        while waiting and waiting[-1][0] < end:
            first, last = waiting.pop()
            rest.append((at, first))
            at = last
        rest.append((at, end))
    return [span for span in rest if span[0] < span[1]]


def pieces_of(
    scheme: RedundancyScheme, parts: list[tuple[int, Buffer]], changed: list[Span] | None
) -> list[list[tuple[int, Buffer]]]:
    """For each shard, the offsets and bytes to write. One that does not change has a single empty piece.

    :param parts: whole stripes, in order.
    :param changed: whole units of the parts, in order; the data shards have the others already. ``None``: all.
    """
    shards: list[list[tuple[int, Buffer]]] = [[] for _ in range(scheme.shards)]
    waiting = list(reversed(changed or ()))
    for offset, data in parts:
        writes = scheme.split(data, offset_bytes=offset)
        for index, at, content in writes[0 if changed is None else scheme.shards_to_read :]:
            shards[index].append((at, content))
        while waiting and waiting[-1][0] < offset + len(data):
            start, end = waiting.pop()
            for index, at, length in scheme.plan_read(start, end - start, range(scheme.shards)) or ():
                skip = at - writes[index].offset_bytes
                shards[index].append((at, writes[index].data[skip : skip + length]))
    return [pieces or [(0, b"")] for pieces in shards]


def pack_pieces(pieces: list[tuple[int, Buffer]]) -> bytes:
    """The body of a STRIP_WRITE."""
    heads = (_PIECE.pack(offset, len(data)) for offset, data in pieces)
    return b"".join((_COUNT.pack(len(pieces)), *heads, *(data for _, data in pieces)))


def unpack_pieces(body: Buffer) -> Pieces | None:
    """The pieces in the body of a STRIP_WRITE, or ``None`` if it is malformed."""
    view = memoryview(body)
    if len(view) < _COUNT.size:
        return None
    (count,) = _COUNT.unpack_from(view)
    at = _COUNT.size + count * _PIECE.size
    if not 0 < count <= ROUND_WRITES_MAX or at > len(view):
        return None
    pieces = []
    for index in range(count):
        offset, length = _PIECE.unpack_from(view, _COUNT.size + index * _PIECE.size)
        pieces.append((offset, view[at : at + length]))
        at += length
    return tuple(pieces) if at == len(view) else None


class _StripedRead:
    """One erasure-coded read. It requests the ranges of the scheme's plan, and plans again without failed shards."""

    __slots__ = (
        "_bad",
        "_compute",
        "_done",
        "_indexes",
        "_left",
        "_length",
        "_offset",
        "_oid",
        "_parts",
        "_placement",
        "_striped",
    )

    def __init__(
        self,
        striped: Striped,
        oid: int,
        offset: int,
        length: int,
        placement: Placement,
        done: ReadDone,
        *,
        compute: bool,
    ) -> None:
        """:param compute: the caller runs an exclusive change. Otherwise the primary is asked to compute."""
        self._striped = striped
        self._compute = compute
        self._oid = oid
        self._offset = offset
        self._length = length
        self._placement = placement
        self._done = done
        self._parts: dict[ShardRange, Buffer] = {}
        self._bad: dict[int, int] = {}  # shard index -> result of the failed read
        self._left = 0
        # A vacant position is tried like any other, because only an exclusive change may decode its shard.
        self._indexes = placement.positions if compute else range(max(placement.positions, default=-1) + 1)

    def start(self) -> None:
        scheme = self._placement.scheme
        available = [index for index in self._indexes if index not in self._bad]
        plan = scheme.plan_read(self._offset, self._length, available)
        if plan is None:
            reasons = [reason for reason in self._bad.values() if reason != Result.NO_OBJ]
            retryable = [reason for reason in reasons if reason in RETRYABLE]
            if retryable or reasons:
                self._done((retryable or reasons)[0], None)
            else:
                self._done(Result.NO_OBJ if self._bad else Result.SYSTEM_ERROR, None)
            return
        if self._bad and not self._compute:
            self._striped.read_computed(self._oid, self._offset, self._length, self._placement, self._done)
            return
        missing = [part for part in plan if part not in self._parts]
        self._left = len(missing) + 1
        for part in missing:
            self._striped.read_shard(self._oid, part, self._placement, partial(self._one, part))
        self._arrived(plan)

    def without(self, index: int, result: int) -> None:
        """As ``start``, when the read of that shard has already failed."""
        self._bad[index] = result
        self.start()

    def _one(self, part: ShardRange, result: int, data: Any) -> None:  # Any: the bytes on success
        if result:
            self._bad[part.index] = result
        else:
            self._parts[part] = data
        self._arrived(None)

    def _arrived(self, _: object) -> None:
        self._left -= 1
        if self._left:
            return
        scheme = self._placement.scheme
        available = [index for index in self._indexes if index not in self._bad]
        plan = scheme.plan_read(self._offset, self._length, available)
        if plan is None or any(part not in self._parts for part in plan):
            self.start()
            return
        joined = scheme.join(
            {part: self._parts[part] for part in plan}, offset_bytes=self._offset, length_bytes=self._length
        )
        self._done(0, joined)


def _cuts(offset: int, end: int, *edges: int) -> list[int]:
    """Where the rounds for a range begin, and its end. No round crosses one of ``edges``."""
    limits = range(offset - offset % ROUND_BYTES_MAX + ROUND_BYTES_MAX, end, ROUND_BYTES_MAX)
    return sorted({offset, end, *limits, *(edge for edge in edges if offset < edge < end)})
