"""``dog upgrade store-convert``: moves the objects of a stopped sheep into the layout of the other store.

Files are renamed within their disk, so nothing is copied. Running the command again finishes an interrupted conversion.
The sheep then always opens the new store, whatever the cluster is formatted with (``node_config``). The other sheep of
the cluster need not be converted.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Annotated

from typer import Argument, Typer

from sheepdog.errors import ConfigError
from sheepdog.model.plural import plural
from sheepdog.toolkit.directories import (
    is_directory,
    is_file,
    sync_directory,
)
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, EXIT_USAGE, complain, fail, reporting
from sheepdog_cli.dog.suggestions import one_of

STORES = ("plain", "tree")
META = "meta"

app = Typer()


def place(store: str, oid: int) -> str:
    """The sub-directory in which that store keeps the object; empty for the disk directory itself."""
    from sheepdog.model.ids import is_attribute, is_inode, is_vmstate, vid_of

    if store == "plain":
        return ""
    return META if is_inode(oid) or is_attribute(oid) or is_vmstate(oid) else f"{vid_of(oid) & 0xFF:02x}"


def places(store: str) -> tuple[str, ...]:
    """All sub-directories of that store."""
    return (META, *(f"{low:02x}" for low in range(256))) if store == "tree" else ()


@app.command("store-convert", context_settings=classic("hT"))
def convert_store(
    text: Annotated[str, Argument(metavar="<path>")],
    target: Annotated[str, Argument(metavar="<plain|tree>", autocompletion=one_of(STORES))] = "",
) -> None:
    """Convert the objects of a stopped sheep to another store.

    The path is the one given to ``sheep``: BASE or BASE,DISK,...
    """
    from sheepdog.daemon.data.storage.storedir import StoreDirectory, is_base, parse_path

    if target not in STORES:
        fail(f"please specify the store to convert to: {' or '.join(STORES)}", EXIT_USAGE)
    path = parse_path(text)
    if not is_base(path.base):
        fail(f"{path.base} is not the directory of a sheep", EXIT_USAGE)
    for disk in path.disks:
        if not os.path.isdir(disk):
            fail(f"{disk} is not a directory", EXIT_USAGE)
    directory = StoreDirectory(path.base)
    with reporting(ConfigError):
        directory.lock()
    try:
        moved = 0
        for disk in path.disks:
            try:
                moved += convert_disk(disk, target)
            except OSError as error:
                fail(f"{disk}: {error.strerror}; run the command again to resume", EXIT_SYSTEM)
        with reporting(ConfigError, code=EXIT_SYSTEM):
            directory.write_node_config(target)
    finally:
        directory.unlock()
    complain(f"moved {plural(moved, 'object')}; the sheep uses the {target} store from its next start")


def _objects(disk: str) -> Iterator[tuple[str, str, int]]:
    """(directory, file name, oid) of every live object, in either layout."""
    from sheepdog.toolkit.filestore.disk import parse_file_name

    for directory in (disk, *(os.path.join(disk, name) for name in places("tree"))):
        try:
            names = sorted(os.listdir(directory))
        except FileNotFoundError:
            continue
        for name in names:
            parsed = parse_file_name(name)
            if parsed is not None and parsed[1] is None and is_file(os.path.join(directory, name)):
                yield directory, name, parsed[0].oid


def convert_disk(disk: str, target: str) -> int:
    """Durably moves every live object of the disk into the layout of ``target``. Returns how many it moved.

    :raises OSError: the conversion is incomplete; some objects may have been moved.
    """
    for name in places(target):
        os.makedirs(os.path.join(disk, name), 0o770, exist_ok=True)
    moved = 0
    for directory, name, oid in list(_objects(disk)):
        wanted = os.path.join(disk, place(target, oid)) if place(target, oid) else disk
        if directory != wanted:
            os.rename(os.path.join(directory, name), os.path.join(wanted, name))
            moved += 1
    for directory in (disk, *(os.path.join(disk, name) for name in places("tree"))):
        if not is_directory(directory):
            continue
        if target == "plain" and directory != disk and not os.listdir(directory):
            os.rmdir(directory)
            continue
        sync_directory(directory)
    return moved
