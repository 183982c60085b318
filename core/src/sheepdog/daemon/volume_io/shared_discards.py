"""Records the ranges that an open volume has discarded in objects that it shares with snapshots."""

from __future__ import annotations

OBJECTS_MAX = 1 << 14  # with notes; the oldest are dropped


class _Noted:
    """Of one object, as long as the same volume shares it with the same owner."""

    __slots__ = ("data_at", "spans", "state")

    def __init__(self, state: tuple[int, int]) -> None:
        self.state = state
        self.spans: list[tuple[int, int]] = []  # in order, apart from each other
        self.data_at = -1  # where there is something that was not discarded


class SharedDiscards:
    """What an open volume has discarded of objects that it shares.

    ``state`` is the vid of the volume and the owner of the object; what was noted under another one is void.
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
        """Where something may be left in the first ``size`` bytes: the last such range, empty if there is none.

        ``None``: something certainly is, or nothing is noted of the object.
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
        """What was discarded of the object but for bytes ``start`` to ``end``; nothing is noted of it any more."""
        noted = self._noted.pop(index, None)
        if noted is None or noted.state != state:
            return []
        cut = [part for begin, stop in noted.spans for part in ((begin, min(stop, start)), (max(begin, end), stop))]
        return [(begin, stop) for begin, stop in cut if begin < stop]
