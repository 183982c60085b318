"""Finds the encrypted volumes of a listing from their first bytes and their inodes, which it reads in batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from sheepdog.client.walker import AT_ONCE, WalkedVdi
from sheepdog.encryption.mark import HEADER_BYTES_MIN, MARK_BYTES, is_marked
from sheepdog.errors import InvalidParameters
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import ENCRYPTION_BYTES, ENCRYPTION_OFFSET, PLAIN
from sheepdog.wire.opcodes import Flag
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, ending


def with_payloads(session: Session, walked: Iterable[WalkedVdi]) -> Iterator[tuple[WalkedVdi, int | None]]:
    """Each volume, whose map was read, with the size that guests see if it is encrypted."""
    rest = iter(walked)
    while some := list(islice(rest, AT_ONCE)):
        large = [vdi for vdi in some if vdi.header.vdi_size > HEADER_BYTES_MIN]
        owners = {vdi.header.vdi_id: owner for vdi in large if (owner := vdi.first_owner())}
        begins = _read(session, [(data_oid(owner, 0), 0, MARK_BYTES) for owner in owners.values()])
        alike = [vid for vid, begin in zip(owners, begins, strict=True) if is_marked(begin)]
        records = _read(session, [(inode_oid(vid), ENCRYPTION_OFFSET, ENCRYPTION_BYTES) for vid in alike])
        marked = {vid for vid, record in zip(alike, records, strict=True) if record != PLAIN}
        for vdi in some:
            vid = vdi.header.vdi_id
            yield vdi, _payload(session, vdi, owners[vid]) if vid in marked else None


def _read(session: Session, reads: Sequence[tuple[int, int, int]]) -> list[bytearray]:
    """The data of each read; empty for one that was refused."""
    if not reads:
        return []
    with ending(None, EXIT_SYSTEM):
        answers = session.read_all(reads, flags=Flag.DIRECT)
    return [bytearray() if answer.result else answer.body for answer in answers]


def _payload(session: Session, vdi: WalkedVdi, owner: int) -> int | None:
    from sheepdog.encryption.luks import HEAD_BYTES, Header

    (begin,) = _read(session, [(data_oid(owner, 0), 0, HEAD_BYTES)])
    try:
        header = Header.read(begin)
    except InvalidParameters:
        return vdi.header.vdi_size  # an unknown form of encryption
    return None if header is None else header.payload_bytes(vdi.header.vdi_size)
