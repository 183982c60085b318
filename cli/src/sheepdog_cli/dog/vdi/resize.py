"""``dog vdi resize``: grows a volume to a size, or by an amount (``+1G``)."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Typer

from sheepdog.client.management import SheepTooOld
from sheepdog.encryption.mark import stored_bytes
from sheepdog.errors import SheepdogError
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, flat_bytes_max
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.passphrases import header_of
from sheepdog_cli.dog.session import Session, advise, fail, misuse
from sheepdog_cli.dog.vdi import old_sheep
from sheepdog_cli.dog.vdi.common import check_meant, complain_object, open_inode, volume_size
from sheepdog_cli.dog.vdi.options import VolumeName
from sheepdog_cli.sizes import disk_bytes, doubt

app = Typer()


@app.command("resize", context_settings=classic("aphT", sizes=True))
def resize(
    session: Session, shown: VolumeName, text: Annotated[str | None, Argument(metavar="<new size>")] = None
) -> None:
    """Enlarge a volume."""
    if text is None:
        misuse("Please specify the new size for the VDI")
    size = disk_bytes(text, volume_size(text))
    inode = open_inode(session, shown, header_only=True)
    header = inode.header
    luks = header_of(inode)
    base = 0 if luks is None else luks.payload_offset
    more = text.lstrip().startswith("+")
    if more:
        check_meant(text, size)
        size += header.vdi_size - base
    typed = size
    if base:
        size = stored_bytes(size, base)
    if header.is_hypervolume:
        if size > HYPERVOLUME_BYTES_MAX:
            misuse(f"New VDI size is too large This volume's max size is {HYPERVOLUME_BYTES_MAX}")
    elif size > flat_bytes_max(header.block_size_shift):
        misuse(f"New VDI size is too large. This volume's max size is {flat_bytes_max(header.block_size_shift)}")
    if size < header.vdi_size:
        misuse("Shrinking VDIs is not implemented", advice=doubt(text, typed))  # "resize v 30", where 30G is meant
    if size > header.vdi_size and not more:
        check_meant(text, typed)
    try:
        try:
            cluster(session).resize_volume(api_name(shown), typed)
        except SheepTooOld:
            old_sheep.resize(inode, size)
    except SheepdogError as error:
        complain_object(error)
        advise(str(error))
        fail("Failed to update an inode header")
