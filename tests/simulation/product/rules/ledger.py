"""What the gateways have promised about the bytes of each object.

A range of an object has *candidates*: the contents that a replica may have there. Each change adds one when it begins.
Its acknowledgement removes those of the changes that had ended before it began.
"""

from bisect import bisect_right
from dataclasses import dataclass
from typing import NamedTuple

from ..system.storage import SECTOR

NEVER = float("inf")
ANY, ZEROS, HOLE = "any", "zeros", "hole"  # in place of bytes; a hole is zeros that need no space


@dataclass(eq=False)
class Change:
    """A write, creation or discard. ``began`` and ``ended`` are moments of ``Watch.now``."""

    oid: int
    begin: int
    end: int
    began: int
    ended: float = NEVER
    text: str = ""
    epoch: int = 0  # of its acknowledgement
    data: bytes = b""  # only of a cached write


class Candidate(NamedTuple):
    change: Change
    content: bytes | str
    offset: int = 0  # of the content in the object

    def part(self, begin, end):
        content = self.content
        return content[begin - self.offset : end - self.offset] if isinstance(content, bytes) else bytes(end - begin)


class Promises:
    """Of the first ``size`` bytes of one object."""

    def __init__(self, size):
        self.size = size
        self.epoch = 0  # of the newest acknowledgement
        self.is_reserved = False  # it was preallocated, and nothing has ended that
        self.was_reserved = False
        self._starts, self._candidates = [0], [(Candidate(Change(0, 0, size, -1, -1), ANY),)]

    def _cut(self, at):
        """The number of the range that begins there."""
        number = bisect_right(self._starts, at)
        if at >= self.size:
            return number
        if self._starts[number - 1] == at:
            return number - 1
        self._starts.insert(number, at)
        self._candidates.insert(number, self._candidates[number - 1])
        return number

    def add(self, begin, end, *candidates):
        for number in range(self._cut(begin), self._cut(end)):
            self._candidates[number] += candidates

    def acknowledge(self, change):
        first, end = self._cut(change.begin), self._cut(change.end)
        for number in reversed(range(first, end)):
            if all(one.change is not change for one in self._candidates[number]):
                continue  # a write to a map may leave entries out
            kept = tuple(one for one in self._candidates[number] if one.change.ended > change.began)
            self._candidates[number] = kept
            if number + 1 < end and list(map(id, kept)) == list(map(id, self._candidates[number + 1])):
                del self._starts[number + 1], self._candidates[number + 1]
        self.epoch = max(self.epoch, change.epoch)

    def ranges(self, begin=0, end=NEVER):
        """The beginning, the end and the candidates of each range within these bounds."""
        end, number = min(end, self.size), bisect_right(self._starts, begin) - 1
        while begin < end:
            stop = min(self._starts[number + 1], end) if number + 1 < len(self._starts) else end
            yield begin, stop, self._candidates[number]
            begin, number = stop, number + 1

    def known(self, begin=0, end=NEVER):
        """As ``ranges``, for those of which something was promised."""
        return [one for one in self.ranges(begin, end) if all(candidate.content is not ANY for candidate in one[2])]

    def missed_by(self, read, placement, index, begin=0, end=NEVER):
        """Says which promise about this range of the object a shard does not keep, or returns None.

        :param read: returns the shard's bytes for an offset and a length.
        """
        known = self.known(begin, end)
        if not known:
            return None
        if index < 0:
            return next(filter(None, (_missed(read(at, stop - at), at, some) for at, stop, some in known)), None)
        unit, count = placement.unit_bytes, placement.scheme.shards_to_read
        if not unit:
            return None  # only the plugin knows where the bytes are
        if index >= count:
            return self._missed_by_parity(read, placement.scheme, index, unit * count, known[0][0], known[-1][1])
        for at, stop, candidates in known:
            first = at // unit + (index - at // unit) % count
            numbers = range(first, -(-stop // unit), count)
            data = read(first // count * unit, len(numbers) * unit)
            for place, number in enumerate(numbers):
                low, high = max(at, number * unit), min(stop, (number + 1) * unit)
                start = place * unit + low % unit
                if missed := _missed(data[start : start + high - low], low, candidates):
                    return missed
        return None

    def _missed_by_parity(self, read, scheme, index, stripe, begin, end):
        """Only a stripe without any doubt has a known parity."""
        runs = []
        for at, stop, candidates in self.known(begin - begin % stripe, end + -end % stripe):
            if len(candidates) == 1:
                if not runs or runs[-1][1] != at:
                    runs.append([at, at, []])
                runs[-1][1] = stop
                runs[-1][2].append(candidates[0].part(at, stop))
        for at, stop, parts in runs:
            low, high = at + -at % stripe, stop - stop % stripe
            if low < high:
                _, offset, parity = scheme.split(b"".join(parts)[low - at : high - at], offset_bytes=low)[index]
                if read(offset, len(parity)) != bytes(parity):
                    return f"the parity of the acknowledged bytes {low} to {high}"
        return None


def _missed(data, offset, candidates):
    end = offset + len(data)
    if any(data == one.part(offset, end) for one in reversed(candidates)):
        return None
    for at in range(offset - offset % SECTOR, end, SECTOR):  # an interrupted change may be torn
        low, high = max(at, offset), min(at + SECTOR, end)
        if all(data[low - offset : high - offset] != one.part(low, high) for one in candidates):
            return f"byte {low} of {' or '.join(dict.fromkeys(one.change.text for one in candidates))}"
    return None
