"""The table of vids, so that the cluster knows its volumes while their inodes are unavailable.

After an outage, the members read the volumes from their inodes. If the only inodes of a volume are on absent hosts, its
name and vid would be given to another one. And the inode learns of a new redundancy later than the shards do. So every
member writes the rows of the vids that a command has changed, and the cluster adds the rows to the inodes at its start.

The rows of the spent vids (``catalog.spending``) are their only record. They overrule any inode.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import Iterator
from dataclasses import replace

import cbor2

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError
from sheepdog.model.settings import SPENT, VID
from sheepdog.model.spent_ids import SpentIds
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.settings_view import Edit

logger = logging.getLogger(__name__)


def kept(state: VdiState) -> VdiState:
    """The state as it is saved. Only the inode may say that a volume is deleted, as its vid may be reused by then."""
    if state.deleted:
        return replace(state.unlocked(), deleted=False, name=b"", snap_id=1)
    return state.unlocked()


def pack_row(state: VdiState) -> str:
    """The text of a row in the table of vids."""
    return base64.b64encode(cbor2.dumps(messages.pack_state(kept(state)))).decode()


def unpack_row(text: str) -> VdiState | None:
    """What ``pack_row`` made; ``None`` if it did not."""
    try:
        return messages.unpack_state(cbor2.loads(base64.b64decode(text)))
    except (cbor2.CBORDecodeError, ProtocolError, ValueError, TypeError) as error:
        logger.warning("skipping a row of the table of vids: %s", error)
        return None


class VidRows:
    """Keeps the rows in step with the volume table."""

    def __init__(self, state: SheepState, membership: Membership, settings: Settings) -> None:
        self._state = state
        self._settings = settings
        settings.recorded.append(self)
        settings.follow(SPENT, self._spent_changed)
        membership.extra(
            "vid_rows", lambda: sorted(state.vdis.touched) if state.settings_complete else None, self._restore
        )

    def edits(self) -> Iterator[Edit]:
        for vid, known in self._state.vdis.take_changes(whole=not self._settings.of(VID)).items():
            key, text = b"%x" % vid, None
            if known is not None and (known.name or known.deleted):
                text = pack_row(known)
            elif known is not None:
                continue  # its name has not been read yet
            if text != self._settings.text(VID, key):
                yield VID, key, text
        table = self._state.vdis
        pages, table.touched_pages = table.touched_pages, set()
        yield from ((SPENT, *table.spent.row(number)) for number in sorted(pages))

    def _spent_changed(self, key: bytes | None) -> None:
        """A copy of the metadata has come into force, at a join or after an outage."""
        if key is None and (rows := self._settings.of(SPENT)):
            self._state.vdis.restore_spent(SpentIds.of_rows({key: row.text or "" for key, row in rows.items()}))

    def resume(self) -> None:
        table = self._state.vdis
        rows = [row for setting in self._settings.of(VID).values() if (row := unpack_row(setting.text or ""))]
        table.merge(rows)
        for row in rows:
            # ``alter-copy`` makes no revision, and the table may come from a replica of the inode that has missed it.
            known = table.get(row.vid)
            if known and row.name and known.copies != row.copies and _identity(known) == _identity(row):
                table.put(known := replace(known, copies=row.copies))
            # It may also come from the inode of an interrupted creation, which had another stripe unit.
            if known and known.unit_shift != row.unit_shift and _identity(known) == _identity(row):
                table.put(replace(known, unit_shift=row.unit_shift), exact_unit=True)

    def _restore(self, touched: object) -> None:
        """A joiner gets the table and the rows together, so it need not compare them all."""
        if isinstance(touched, list):
            self._state.vdis.touched = set(touched)


def _identity(state: VdiState) -> tuple[bytes, int, int]:
    return state.name, state.revision, state.copy_policy
