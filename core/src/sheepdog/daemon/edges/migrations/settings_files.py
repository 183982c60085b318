"""Converts the files ``settings``, ``volumes.known`` and ``redundancy`` into the file ``metadata``.

Releases up to 1.2 kept these files, and so did later ones up to 1.5 until the feature ``metadata`` was on. Each node
converts its own. Their positions then decide which copy the cluster takes, as after any outage. All members applied the
changes in one order, so the copy with the highest version has all that were acknowledged.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import suppress

import cbor2

from sheepdog.daemon.control.catalog.vid_rows import pack_row
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.metadata import log
from sheepdog.daemon.control.metadata.changes import as_list
from sheepdog.daemon.control.metadata.rows import Position, Rows
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.schemes import row_of_coding, unpack_record
from sheepdog.errors import ProtocolError
from sheepdog.model.settings import CODING, IDENTITY, TRASHED, TRASHED_SETTING, VID
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.directories import may_exist, remove_path
from sheepdog.toolkit.records import read_records
from sheepdog.toolkit.settings_view import Key, Setting
from sheepdog.toolkit.state_files import remove_copy

logger = logging.getLogger(__name__)

FILES = SETTINGS, KNOWN_VOLUMES, REDUNDANCY = "settings", "volumes.known", "redundancy"


def convert(storedir: StoreDirectory, ctime: int) -> None:
    """Replaces the files of the cluster ``ctime``, if there are any. A newer ``metadata`` stays.

    :raises ConfigError: ``redundancy`` is damaged, or ``metadata`` cannot be written. The files are still there.
    """
    present = [name for name in FILES if may_exist(os.path.join(storedir.base, name))]
    if not (present and ctime):
        return
    rows, stored = _read(storedir, ctime), log.newest(storedir.read_metadata(), ctime)
    if stored is None or stored.rows.position.rank < rows.position.rank:
        storedir.write_metadata(log.pack(ctime, rows.position, rows.all()), more=False)
        logger.info("converted %s into the file metadata", ", ".join(present))
    for name in present:
        with suppress(OSError):  # the next start tries again
            remove_copy(storedir.base, name)
            remove_path(os.path.join(storedir.base, name))


def _read(storedir: StoreDirectory, ctime: int) -> Rows:
    settings = _settings(storedir.read_replaceable(SETTINGS), ctime)
    newest = max((setting.version for _, setting in settings or ()), default=0)
    # A node of release 1.5 gives its file the same position. Without that file, any other node's copy is better.
    rows = rows_of(settings or (), Position() if settings is None else Position(storedir.latest_epoch(), 0, newest))
    for vid, state in _volumes(storedir.read_replaceable(KNOWN_VOLUMES), ctime).items():
        rows.put((VID, b"%x" % vid), Setting(newest, pack_row(state)))
    for policy, coding in unpack_record(storedir.read_replaceable(REDUNDANCY), ctime).items():
        key, text = row_of_coding(policy, coding)
        rows.put((CODING, key), Setting(newest, text))
    return rows


def rows_of(settings: Iterable[tuple[Key, Setting]], position: Position) -> Rows:
    """The same settings, with their versions. The trash and the ids come first, because they key other rows."""
    rows, first = Rows(position), (TRASHED, TRASHED_SETTING, IDENTITY)
    for key, setting in sorted(settings, key=lambda one: ((*first, one[0][0]).index(one[0][0]), one[0])):
        if setting.text is not None:
            rows.put(key, setting)
    return rows


def _settings(data: bytes, ctime: int) -> list[tuple[Key, Setting]] | None:
    """The settings, and the removed ones without a text; ``None`` if the file is missing, foreign or damaged."""
    if not data:
        return None
    try:
        cluster, entries = cbor2.loads(data)
        return [_setting(entry) for entry in as_list(entries)] if cluster == ctime else None
    except (cbor2.CBORDecodeError, ProtocolError, TypeError, ValueError) as error:
        logger.error("the settings file is damaged, using the settings of the other sheep: %s", error)
        return None


def _setting(entry: object) -> tuple[Key, Setting]:
    match entry:
        case [[str(subject), bytes(name)], [int(version), str() | None as text]]:
            return (subject, name), Setting(version, text)
    raise ProtocolError(f"{entry!r:.100} is not a valid setting")


def _volumes(data: bytes, ctime: int) -> dict[int, VdiState]:
    """The volumes in the records up to the first damaged one. A later record wins, and a vid alone is free again."""
    found: dict[int, VdiState] = {}
    with suppress(cbor2.CBORDecodeError, ProtocolError, ValueError, TypeError):
        for body, _ in read_records(data):
            cluster, entries = cbor2.loads(body)
            if cluster != ctime:
                return {}
            for entry in entries:
                if len(entry) == 1:
                    found.pop(entry[0], None)
                else:
                    found[entry[0]] = messages.unpack_state(entry)
    return found
