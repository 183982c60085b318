"""Sends the difference between two states of a volume to its copy in another cluster."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, ThreadPoolExecutor, wait

from sheepdog.client.api import difference
from sheepdog.client.changed_ranges import in_parts
from sheepdog.client.connection import Buffer
from sheepdog.client.states import Filling, VolumeState, VolumeStates
from sheepdog.errors import TagNotFound

TRANSFERS = 8  # in parallel
AHEAD = 32  # objects that are queued or in flight
PART_BYTES = 4 << 20
OWNER_BYTES = 4
ZEROS = bytes(PART_BYTES)

Progress = Callable[[int, int], None]
"""Receives the bytes of changed objects that were processed, and their total so far."""


class Transfers:
    """The transfers of one run. Threads may send different volumes at once."""

    def __init__(self, source: VolumeStates, target: VolumeStates, progress: Progress) -> None:
        self._source = source
        self._target = target
        self._progress = progress
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(TRANSFERS, "transfer")
        self._done = self._total = 0
        self._stopped = False
        self.objects = self.sent_bytes = 0

    def stop(self) -> None:
        """No further object is sent; calls of ``send`` that are under way raise ``CancelledError``."""
        self._stopped = True

    def close(self) -> None:
        """Stops the transfer threads."""
        self._pool.shutdown(cancel_futures=True)

    def send(
        self,
        state: VolumeState,
        base: VolumeState | None,
        copy: VolumeState,
        ground: VolumeState | None,
        *,
        trust_holes: bool = True,
    ) -> None:
        """Writes the objects of ``state`` to the copy, and removes those beyond its end.

        :param base: the source's snapshot with the content of ``ground``; without one everything is sent.
        :param copy: at least as large as ``state``. Objects in which it differs from ``ground`` have arrived already.
        :param trust_holes: where ``ground`` has a hole, ``base`` has one too, or an object of zeros.
        :raises RequestError: an object cannot be read or written, or a snapshot was deleted meanwhile.
        """
        filling = Filling(self._target, copy)
        filling.record_encryption(self._source.encryption(state))
        now, before = _owners(self._source, state, copy.span), _owners(self._source, base, copy.span)
        first = _owners(self._target, ground, copy.span)
        if ground is not None:
            _require(self._target, ground)  # against a cleared map, every old object would count as arrived
        if not trust_holes:
            before = [owner if theirs else 0 for owner, theirs in zip(before, first, strict=True)]
        changed = [
            index
            for index in range(copy.span)
            if now[index] != before[index] or (not before[index] and filling.below(index))
        ]
        with self._lock:
            self._total += len(changed) * copy.object_bytes
        waiting: set[Future[None]] = set()
        try:
            for index in changed:
                if self._stopped:
                    raise CancelledError
                if now[index] and filling.below(index) in (0, first[index]):
                    waiting.add(self._pool.submit(self._send, filling, index, now[index], before[index]))
                    if len(waiting) >= AHEAD:
                        ended, waiting = wait(waiting, return_when=FIRST_COMPLETED)
                        _raise(ended)
                    continue
                if not now[index] and filling.below(index):
                    filling.clear(index)
                self._advance(copy.object_bytes)
            _raise(waiting)
        finally:
            wait([future for future in waiting if not future.cancel()])
        filling.flush()
        for used in filter(None, (state, base)):
            _require(self._source, used)

    def _send(self, filling: Filling, index: int, owner: int, before: int) -> None:
        if self._stopped:
            raise CancelledError
        filling.write(index, self._parts(filling, index, owner, before))
        with self._lock:
            self.objects += 1
        self._advance(filling.object_bytes)

    def _parts(self, filling: Filling, index: int, owner: int, before: int) -> Iterator[tuple[int, Buffer]]:
        """The parts of the object that differ from the copy's."""
        below = filling.below(index)
        if below and not before:  # the content of the copy's object is unknown
            ranges: Sequence[tuple[int, int]] = [(0, filling.object_bytes)]
        else:
            ranges = self._source.changes(owner, before if below else 0, index, filling.object_bytes)
        for offset, length in in_parts(ranges, PART_BYTES):
            data = self._source.read(owner, index, offset, length)
            first, count = 0, length
            if not below:
                if data == ZEROS[:length]:
                    continue
            elif before:
                old = self._source.read(before, index, offset, length)
                found = None if old == data else difference(old, data)
                if found is None:
                    continue
                first, count = found
            with self._lock:
                self.sent_bytes += count
            yield offset + first, memoryview(data)[first : first + count]

    def _advance(self, amount: int) -> None:
        with self._lock:
            self._done += amount
            self._progress(self._done, self._total)


def _owners(cluster: VolumeStates, state: VolumeState | None, objects: int) -> list[int]:
    """The owners of the first ``objects`` objects; 0 for a hole, or if there is no state."""
    owners = b"" if state is None else cluster.owners(state.vid, state.span)
    return memoryview(owners.ljust(objects * OWNER_BYTES, b"\0")).cast("I")[:objects].tolist()


def _require(cluster: VolumeStates, state: VolumeState) -> None:
    """:raises TagNotFound: the snapshot is gone or has lost objects, so what was read of it is invalid."""
    if not cluster.exists(state) or cluster.state(state.vid).objects != state.objects:
        raise TagNotFound(f"the snapshot {state.tag} was deleted while it was read; run the command again")


def _raise(ended: Iterable[Future[None]]) -> None:
    """:raises Exception: the error of the first of these futures that has failed."""
    for future in ended:
        future.result()
