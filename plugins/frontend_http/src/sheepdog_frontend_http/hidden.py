"""The names and contents of hidden onodes.

No client can use these names. Hidden onodes own the blocks that no object has: those of uploads under way, of parts
that wait to be put together, and *garbage*, the blocks of old versions that a client may still read.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace

from sheepdog.api import Buffer
from sheepdog_frontend_http.layout import BLOCK_BYTES, HIDDEN, Extent, Onode

GARBAGE = HIDDEN + b"garbage/"
UPLOAD = HIDDEN + b"upload/"
MULTIPART = HIDDEN + b"multipart/"


def subtract(extents: Sequence[Extent], kept: Sequence[Extent]) -> tuple[Extent, ...]:
    """The blocks of ``extents`` that are not in ``kept``."""
    keeps = sorted((one.start, one.start + one.count) for one in kept if one.count)
    ends = [end for _, end in keeps]
    left = []
    for one in extents:
        start, end = one.start, one.start + one.count
        at = bisect_right(ends, start)
        while at < len(keeps) and keeps[at][0] < end:
            left.append((start, keeps[at][0]))
            start = keeps[at][1]
            at += 1
        left.append((start, end))
    return tuple(Extent(start, end - start, (end - start) * BLOCK_BYTES) for start, end in left if start < end)


def garbage_name(extents: Sequence[Extent]) -> bytes:
    """The name of the garbage onode for these blocks, which their readers can compute."""
    return GARBAGE + b"%x" % extents[0].start


def version(onode: Onode) -> str:
    """An id of this version, which distinguishes its garbage from that of other versions."""
    return f"{onode.created}-{onode.size}-{onode.md5.hex()}"


def condemned(onode: Onode) -> bool:
    """Whether the blocks of a hidden onode are being freed."""
    return "gone" in onode.metadata


def same(one: Onode, other: Onode) -> bool:
    """Whether both are one hidden onode, touched or not."""
    return (one.name, one.change) == (other.name, other.change)


def upload_of(name: bytes) -> bytes:
    """The name of the multipart upload that a part belongs to; any other name as it is."""
    return b"/".join(name.split(b"/")[:2]) if name.startswith(MULTIPART) else name


def with_parts(head: Onode, content: Buffer, parts: Sequence[Onode]) -> tuple[Onode, bytes]:
    """Adds the numbers of the completed parts to the hidden onode of a multipart upload (see ``represented``)."""
    runs: list[list[int]] = []
    for number in (int(part.name[-5:]) for part in parts):
        if runs and runs[-1][1] == number - 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    data = json.dumps({**json.loads(bytes(content[: head.size])), "done": runs}).encode()
    return replace(head, size=len(data)), data


def represented(head: Onode, content: Buffer) -> list[bytes]:
    """The names of the parts that are removed together with the hidden onode of a multipart upload."""
    upload = json.loads(bytes(content[: head.size]) or b"{}")
    return [part_name(head.name, number) for first, last in upload.get("done", ()) for number in range(first, last + 1)]


def part_name(upload: bytes, number: int) -> bytes:
    """The name of a part of that upload. Names sort as the numbers do."""
    return upload + b"/%05d" % number
