"""``dog vm``: lists the volumes with the hosts on which they are in use, and prints the wrapper for libvirt."""

from __future__ import annotations

import os
import sys
from importlib.resources import files

from typer import Typer

from sheepdog.client.management import Volume
from sheepdog.errors import SheepdogError
from sheepdog.toolkit.volume_info import encode_name
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import cluster
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, complain, fail, name_text, pad
from sheepdog_cli.dog.vdi.attach import document
from sheepdog_cli.dog.vdi.listing import escaped
from sheepdog_cli.sizes import format_size

app = Typer(name="vm")


@app.command("list", context_settings=classic("aprhT"))
def list_volumes(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """List the volumes, their space, and the hosts on which they are in use."""
    try:
        usage, volumes = cluster(session).usage(), cluster(session).list_volumes()
    except SheepdogError as error:
        fail(f"Failed to find out where volumes are in use: {error}", error.exit_code)
    rows = [(one, usage.hosts.get(one.vid, [])) for one in volumes if one.state != "unavailable"]
    if as_json:
        print_json([_document(volume, hosts) for volume, hosts in rows])
    elif raw:
        for volume, hosts in rows:
            print(escaped(name_text(encode_name(volume.name))), *_sizes(volume).values(), ",".join(hosts) or "-")
    else:
        _print_table(rows)
    if usage.silent:
        complain(
            f"The clients of {', '.join(usage.silent)} are not listed: the node is down or runs an older release; "
            "see 'dog cluster health'"
        )


@app.command("wrapper", context_settings=classic("hT"))
def wrapper() -> None:
    """Print an emulator with which the guests of libvirt before 9.2 wait for their node."""
    sys.stdout.write("#!/usr/bin/python3 -I\n" + files("sheepdog_cli").joinpath("qemu_wrapper.py").read_text("utf-8"))


def _sizes(volume: Volume) -> dict[str, int]:
    return {"size": volume.size_bytes, "allocated": volume.allocated_bytes or 0, "shared": volume.shared_bytes or 0}


def _document(volume: Volume, hosts: list[str]) -> dict[str, object]:
    return {
        "name": os.fsdecode(encode_name(volume.name)),
        "vid": f"{volume.vid:x}",
        **_sizes(volume),
        "hosts": hosts,
        "attachments": document(volume.attachments),
    }


def _print_table(rows: list[tuple[Volume, list[str]]]) -> None:
    width = max([len("Name"), *(len(encode_name(volume.name)) for volume, _ in rows)])
    print(f"{'Name':{width}}  {'Size':>7}  {'Allocated':>9}  {'Shared':>7}  Status")
    for volume, hosts in rows:
        size, own, shared = map(format_size, _sizes(volume).values())
        status = f"in use on {', '.join(hosts)}" if hosts else "not in use"
        if volume.attachments is not None:
            status += f"; attached to {', '.join(volume.attachments.hosts) or 'no host'}"
        print(f"{pad(name_text(encode_name(volume.name)), width)}  {size:>7}  {own:>9}  {shared:>7}  {status}")
