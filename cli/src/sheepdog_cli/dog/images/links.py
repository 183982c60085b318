"""Detects images that make QEMU open other files as soon as it inspects them.

``qemu-img info`` reports a backing file without opening it. But it opens the extents of a vmdk descriptor, and older
releases open the data file of a qcow2. These may be any path or URL, so they are recognised before QEMU runs.
"""

from __future__ import annotations

import os
import re

from sheepdog.file_reads import read_at

HEAD_BYTES = 1 << 20
QCOW2_DATA_FILE = 1 << 2  # among the incompatible features of version 3
_EXTENT = re.compile(rb'^\s*(?:RW|RDONLY|NOACCESS) [^"\n]*"([^"\n]*)"', re.MULTILINE)


def opened_with(descriptor: int, kind: str) -> list[str]:
    """The other files that QEMU would open for an image of this format, as words for a message. Empty if none."""
    head = read_at(descriptor, HEAD_BYTES, 0)
    if kind == "qcow2" and int.from_bytes(head[4:8], "big") >= 3:
        return ["its data file"] if int.from_bytes(head[72:80], "big") & QCOW2_DATA_FILE else []
    if kind != "vmdk" or head.startswith(b"COWD"):
        return []
    if head.startswith(b"KDMV") and any(head[12:20]):  # with a capacity of 0 it is only the wrapper of a descriptor
        return []
    return [os.fsdecode(name) for name in _EXTENT.findall(head)] or ["its extents"]
