"""``dog vdi drive``: prints how QEMU or libvirt uses a volume on this host, so that the guest outlasts its node."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import closing, suppress
from typing import Annotated
from urllib.parse import quote
from xml.sax.saxutils import escape

from typer import Option, Typer

from sheepdog.client.connection import format_address, parse_address
from sheepdog.client.nbd import NbdClient
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.names import RECONNECT
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.session import Session, complain, fail, misuse
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.local_endpoint import local_endpoint
from sheepdog_cli.dog.vdi.options import Snapshot, VolumeName
from sheepdog_cli.qemu_wrapper import RECONNECT_DELAY_S

LIBVIRT_RECONNECTS = (9, 2)  # the first version with <reconnect delay=...>
ANSWER_S = 10.0

Place = str | tuple[str, int]  # the path of a socket, or a host and a port

app = Typer()


@app.command("drive", context_settings=classic("saphT"))
def drive(
    session: Session,
    shown: VolumeName,
    selector: Snapshot = NO_SELECTOR,
    target: Annotated[
        str | None, Option("--libvirt", metavar="device", help="print libvirt's XML for this device, such as vda")
    ] = None,
    nbd: Annotated[
        str | None, Option(metavar="address", help="NBD address of the sheep (default: from this host's configuration)")
    ] = None,
) -> None:
    """Print the argument of QEMU's -drive, or libvirt's XML, for a volume on this host."""
    if target is not None and not re.fullmatch("[vs]d[a-z]+", target):
        misuse(f"Invalid --libvirt '{target}': name a virtio or SCSI disk of the guest, such as vdb or sda")
    header = open_inode(session, shown, selector, header_only=True).header
    name = os.fsdecode(header.name)
    export = f"{name}@{header.snap_id}" if header.is_snapshot else name + RECONNECT
    with failing(f"find the NBD server for {shown}"):
        place = _server(session) if nbd is None else _place(nbd)
    if target is None:
        sys.stdout.write(f"{qemu_drive(place, export, read_only=header.is_snapshot)}\n")
        return
    if not export.isprintable():
        fail(f"XML cannot contain the name {shown!r}; rename the volume")
    version = _libvirt_version()
    reconnects = version is None or version >= LIBVIRT_RECONNECTS
    sys.stdout.write(libvirt_disk(place, export, target, read_only=header.is_snapshot, reconnects=reconnects))
    if not reconnects:
        complain("This libvirt is older than 9.2. The guest gets I/O errors unless its emulator is 'dog vm wrapper'.")


def qemu_drive(place: Place, export: str, *, read_only: bool) -> str:
    """The argument of ``-drive``."""
    path = quote(os.fsencode(export), safe="+@")
    if isinstance(place, str):
        uri = f"nbd+unix:///{path}?socket={quote(os.fsencode(place))}"
    else:
        uri = f"nbd://{format_address(*place)}/{path}"
    access = "readonly=on" if read_only else "discard=unmap"
    return f"file={uri},file.reconnect-delay={RECONNECT_DELAY_S},format=raw,if=virtio,cache=none,{access}"


def libvirt_disk(place: Place, export: str, target: str, *, read_only: bool, reconnects: bool) -> str:
    """The element ``<disk>``.

    :param reconnects: libvirt knows ``<reconnect>``. An older one ignores it, and ``virsh edit`` refuses it.
    """
    host = f"transport='unix' socket={_quoted(place)}" if isinstance(place, str) else None
    lines = [
        "<disk type='network' device='disk'>",
        "  <driver name='qemu' type='raw' cache='none' discard='unmap'/>",
        f"  <source protocol='nbd' name={_quoted(export)}>",
        f"    <host {host or f'name={_quoted(place[0])} port={_quoted(str(place[1]))}'}/>",
        f"    <reconnect delay='{RECONNECT_DELAY_S}'/>" * reconnects,
        "  </source>",
        f"  <target dev='{target}' bus='{'virtio' if target.startswith('v') else 'scsi'}'/>",
        "  <readonly/>" * read_only,
        "</disk>",
    ]
    return "".join(f"{line}\n" for line in lines if line)


def _quoted(text: str) -> str:
    return "'" + escape(text, {"'": "&apos;"}) + "'"


def _place(address: str) -> Place:
    try:
        place = parse_address(address)
    except ValueError:
        misuse("Invalid --nbd: specify HOST:PORT or unix:PATH")
    return os.path.abspath(place) if isinstance(place, str) else place


def _server(session: Session) -> Place:
    """The first address of this host's node that serves clients without a certificate.

    :raises ConfigError: there is none.
    """
    local = local_endpoint(session.host, session.port)
    if local is None or not local.nbd:
        raise ConfigError(
            f"the configuration of this host names no NBD address for the sheep at {session.address}. Specify it "
            "with --nbd, or set this host up with 'sheep join --gateway'"
        )
    errors = []
    for address in local.nbd:
        try:
            with closing(NbdClient.connect(address, timeout_s=ANSWER_S)):
                return _place(address)
        except SheepdogError as error:
            errors.append(str(error))
    raise ConfigError(f"{'; '.join(errors)}. Start the node, or specify the address with --nbd")


def _libvirt_version() -> tuple[int, ...] | None:
    """``None`` if this host has no libvirt."""
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        said = subprocess.run(["virsh", "--version"], capture_output=True, check=True, timeout=ANSWER_S).stdout
        return tuple(map(int, said.split(b".")))
    return None
