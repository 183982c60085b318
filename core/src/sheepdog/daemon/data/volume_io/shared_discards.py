"""Records the ranges that an open volume has discarded in objects that it shares with snapshots."""

from __future__ import annotations

OBJECTS_MAX = 1 << 14  # objects with records; the oldest are dropped


class _Noted:
    """The discards in one object. They are valid while the same volume shares it with the same owner."""

    __slots__ = ("data_at", "spans", "state")

    def __init__(self, state: tuple[int, int]) -> None:
        self.state = state
        self.spans: list[tuple[int, int]] = []  # sorted and disjoint
        self.data_at = -1  # the offset of a byte that is known to hold data, or -1


class SharedDiscards:
    """The ranges that an open volume has discarded in shared objects.

    ``state`` is the vid of the volume and the owner of the object. Records with another state are ignored.
    """

    def __init__(self) -> None:
        self._noted: dict[int, _Noted] = {}

    def add(self, index: int, state: tuple[int, int], start: int, end: int, *, data_at: int = -1) -> None:
        """Bytes ``start`` to ``end`` of the object are zeros or not needed; ``data_at``: a byte that is neither."""
        noted = self._noted.pop(index, None)
        if noted is None or noted.state != state:
            noted = _Noted(state)
        merged: list[tuple[int, int]] = []
        for begin, stop in sorted([*noted.spans, (start, end)]):
            if merged and begin <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(stop, merged[-1][1])
            else:
                merged.append((begin, stop))
        noted.spans = merged
        if data_at >= 0:
            noted.data_at = data_at
        self._noted[index] = noted
        if len(self._noted) > OBJECTS_MAX:
            del self._noted[next(iter(self._noted))]

    def rest(self, index: int, state: tuple[int, int], size: int) -> tuple[int, int] | None:
        """The last range in the first ``size`` bytes that may still hold data. It is empty if there is none.

        Returns ``None`` if the object is known to hold data, or has no record.
        """
        noted = self._noted.get(index)
        if noted is None or noted.state != state:
            return None
        if noted.data_at >= 0 and not any(begin <= noted.data_at < stop for begin, stop in noted.spans):
            return None
        end = size
        for begin, stop in reversed(noted.spans):
            if stop < end:
                return stop, end
            end = min(begin, end)
        return 0, end

    def take(self, index: int, state: tuple[int, int], start: int, end: int) -> list[tuple[int, int]]:
        """Removes the object's record, and returns its discarded ranges outside the bytes ``start`` to ``end``."""
        noted = self._noted.pop(index, None)
        if noted is None or noted.state != state:
            return []
        cut = [part for begin, stop in noted.spans for part in ((begin, min(stop, start)), (max(begin, end), stop))]
        return [(begin, stop) for begin, stop in cut if begin < stop]
