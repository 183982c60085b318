"""``dog upgrade``: converts single files of old releases to the current format. It needs no daemon.

Layouts of releases 0.7 and 0.8 (the current ones are in docs/reference/on-disk.md and
docs/reference/data-model.md#inode): inodes had no reference array, a table of child ids where ``btree_counter`` and
unused bytes are now, and in 0.8 the counter at the end; node records of epoch files are as today, except that some
builds left out the 24 reserved bytes in front.
"""

from __future__ import annotations

import os
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import SheepdogError
from sheepdog.model.node import mode_of_records, unpack_nodes
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_SYSTEM, EXIT_USAGE, complain, fail, reporting
from sheepdog_cli.dog.values import parse_oid

NODE_BYTES = 80
SHORT_NODE_BYTES = 56  # without the reserved bytes
TIME_BYTES = 8
CONFIG_BYTES = 40
CONFIG_VERSION = 6
OLD_CONFIG_VERSIONS = (2, 4)
DEFAULT_SHIFT = 22

app = Typer()


def _release(text: str) -> str:
    if text not in ("v0.7", "v0.8"):
        complain(f"unknown original version: {text}")
        fail("valid versions are v0.7 or v0.8")
    return text


OldFile = Annotated[str, Argument(metavar="<old file>")]
NewFile = Annotated[str, Argument(metavar="<new file>")]
Release = Annotated[
    str | None,
    Option(
        "-o", "--orig-version", metavar="version", parser=_release, help="version that wrote the file, v0.7 or v0.8"
    ),
]


def _need_target(path: str) -> None:
    if not path:
        fail("please specify destination file path", EXIT_USAGE)


def _need_version(version: str | None, what: str, code: int) -> None:
    if version is None:
        fail(f"please specify original version of {what} file", code)


def _read(path: str, message: str) -> bytes:
    with reporting(OSError, message, EXIT_SYSTEM), open(path, "rb") as source:
        return source.read()


def _write(path: str, data: bytes) -> None:
    with reporting(OSError, f"failed to create {path}", EXIT_SYSTEM), open(path, "wb") as target:
        target.write(data)


@app.command("inode-convert", context_settings=classic("ohT"))
def convert_inode(source: OldFile, target: NewFile = "", version: Release = None) -> None:
    """Convert an inode object."""
    from sheepdog.model.inode import (
        BTREE_COUNTER_OFFSET,
        HEADER_BYTES,
        INODE_BYTES,
        MAP_OFFSET,
        SHORT_INODE_BYTES,
        InodeHeader,
    )

    _need_target(target)
    _need_version(version, "inode", EXIT_FAILURE)
    old = _read(source, "failed to open original inode file")
    if len(old) < HEADER_BYTES:
        fail(f"failed to read original inode file: {os.strerror(0)}", EXIT_SYSTEM)
    if InodeHeader.unpack(old).is_snapshot:
        fail("snapshot cannot be converted", EXIT_USAGE)
    new = bytearray(INODE_BYTES)
    new[:BTREE_COUNTER_OFFSET] = old[:BTREE_COUNTER_OFFSET]
    if version == "v0.8":
        counter = old[SHORT_INODE_BYTES : SHORT_INODE_BYTES + 4].ljust(4, b"\0")
        new[BTREE_COUNTER_OFFSET : BTREE_COUNTER_OFFSET + 4] = counter
    entries = old[MAP_OFFSET:SHORT_INODE_BYTES]
    new[MAP_OFFSET : MAP_OFFSET + len(entries)] = entries
    _write(target, bytes(new))


@app.command("epoch-convert", context_settings=classic("ohT"))
def convert_epoch(source: OldFile, target: NewFile = "", version: Release = None) -> None:
    """Convert an epoch file."""
    from sheepdog_cli.dog.vdi.lock import node_text

    _need_target(target)
    _need_version(version, "epoch", EXIT_USAGE)
    old = _read(source, "failed to open epoch log file")
    records, time = old[:-TIME_BYTES], old[-TIME_BYTES:]
    if len(time) < TIME_BYTES or not records:
        fail("invalid epoch log file size", EXIT_SYSTEM)
    if len(records) % NODE_BYTES == 0:
        rows = [records[at + 24 : at + NODE_BYTES] for at in range(0, len(records), NODE_BYTES)]
    elif len(records) % SHORT_NODE_BYTES == 0:
        rows = [records[at : at + SHORT_NODE_BYTES] for at in range(0, len(records), SHORT_NODE_BYTES)]
    else:
        fail("invalid epoch log file size", EXIT_SYSTEM)
    new = b"".join(bytes(24) + row for row in rows)
    _write(target, new + time)
    complain("number of vnodes of each nodes:")
    for node in unpack_nodes(new):
        complain(f"\t{node_text(node.id)} == {node.vnodes}")
    complain("please supply the above numbers to sheeps with -V option")


@app.command("config-convert", context_settings=classic("hT"))
def convert_config(source: OldFile, target: NewFile = "") -> None:
    """Convert a config file."""
    _need_target(target)
    old = _read(source, "failed to open config file")
    if len(old) != CONFIG_BYTES:
        fail(f"original config file has invalid size: {len(old)}", EXIT_USAGE)
    version = int.from_bytes(old[30:32], "little")
    if version not in OLD_CONFIG_VERSIONS:
        fail(f"unknown version config file: {version:x}", EXIT_USAGE)
    new = bytearray(old)
    if version == OLD_CONFIG_VERSIONS[0]:
        new[28] = 0  # erasure codes came later
    new[29] = DEFAULT_SHIFT
    new[30:32] = CONFIG_VERSION.to_bytes(2, "little")
    _write(target, bytes(new))


@app.command("object-location", context_settings=classic("hT"))
def object_location(
    path: Annotated[str, Argument(metavar="<epoch file>")], text: Annotated[str, Argument(metavar="<oid>")] = ""
) -> None:
    """Show the first replica node of an object."""
    from sheepdog.model.epochs import EpochRecord, split_classes
    from sheepdog.model.placement import Placing
    from sheepdog.model.ring import Ring
    from sheepdog_cli.dog.vdi.lock import node_text

    oid = parse_oid(text) if text else None
    if oid is None:
        fail("please specify object id in hex format", EXIT_USAGE)
    try:
        with open(path, "rb") as source:
            raw = source.read()
        record = EpochRecord.unpack(raw, mode_of_records(split_classes(raw)[0][:-TIME_BYTES]))
        nodes = Placing().nodes_of(Ring(record.nodes), oid, 1)
    except OSError, SheepdogError:
        nodes = ()
    if not nodes:
        fail(f"failed to construct vnode info from epoch file {path}", EXIT_SYSTEM)
    complain(node_text(nodes[0].id))
