"""``dog vdi map``, ``dog vdi unmap`` and ``dog vdi mapped``: volumes as kernel block devices of this host."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client.api import Result, inert
from sheepdog.client.connection import parse_address
from sheepdog.errors import ConfigError, SheepdogError, TransportError
from sheepdog_cli.api import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    NO_SELECTOR,
    Json,
    Selector,
    Session,
    Snapshot,
    VolumeName,
    advise,
    certificate_path,
    classic,
    fail,
    format_size,
    local_endpoint,
    misuse,
    name_bytes,
    pad,
    parse_decimal,
    print_json,
)
from sheepdog_map.host import Mapped, Mappings
from sheepdog_map.launchers import fstab_options
from sheepdog_map.records import DeviceBusy, Endpoint, MappingConflict, NotMapped, State

TIMEOUT_S_MAX = 365 * 24 * 3600

SHEEPDOG_API = (1, 3)

app = Typer()


@contextmanager
def _failing(what: str) -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:
        raise
    except (SheepdogError, OSError) as error:
        advice, code = _advice(error)
        fail(inert(f"Failed to {what}: {error}{advice}"), code)


def _advice(error: Exception) -> tuple[str, int]:
    """What the operator can do about the error, and the exit code."""
    if isinstance(error, DeviceBusy):
        return ". Stop using it first, or use --force, which fails its I/O", EXIT_FAILURE
    if isinstance(error, NotMapped):
        return "; 'dog vdi mapped' lists the mappings", EXIT_MISSING
    if isinstance(error, MappingConflict):
        return "", EXIT_EXISTS
    if isinstance(error, TransportError):
        return ". This host needs a running sheep; 'sheep join --gateway' sets up one that stores no data", EXIT_SYSTEM
    if isinstance(error, SheepdogError) and error.result in (Result.NO_VDI, Result.NO_TAG):
        return "; 'dog vdi list' lists the volumes and snapshots", EXIT_MISSING
    return "", EXIT_FAILURE


@app.command("map", context_settings=classic("saphT"))
def map_volume(
    session: Session,
    volume: VolumeName,
    selector: Snapshot = NO_SELECTOR,
    read_only: Annotated[bool, Option("--read-only", help="make the device read-only")] = False,
    persistent: Annotated[
        bool, Option("--persistent", help="map the volume again at each boot (needs systemd)")
    ] = False,
    name: Annotated[
        str | None,
        Option("--as", metavar="name", help="name of the link in /dev/sheepdog (default: that of the volume)"),
    ] = None,
    timeout: Annotated[
        str | None, Option(metavar="seconds", help="fail I/O after this long without a connection (default: wait)")
    ] = None,
    nbd: Annotated[
        str | None, Option(metavar="address", help="NBD address of the sheep (default: from this host's configuration)")
    ] = None,
    as_json: Json = False,
) -> None:
    """Attach a volume or snapshot to this host as a block device in /dev/sheepdog."""
    if not name_bytes(volume):
        misuse("Please specify the name of a volume")
    timeout_s = None if timeout is None else parse_decimal(timeout, 1, TIMEOUT_S_MAX)
    if timeout is not None and timeout_s is None:
        misuse(f"Invalid --timeout: specify a number of seconds from 1 to {TIMEOUT_S_MAX}")
    if name == "":
        misuse("Invalid --as: the name is empty")
    with _failing(f"map {volume}"):
        mapped = Mappings().map(
            _endpoint(session, nbd),
            volume,
            _snapshot(selector),
            name=name,
            read_only=read_only,
            persistent=persistent,
            timeout_s=timeout_s,
        )
    if as_json:
        print_json(_document(mapped))
    else:
        sys.stdout.write(f"{mapped.link}\n")
    if mapped.mapping.persistent:
        advise(
            "To mount it at each boot, add a line like this to /etc/fstab:",
            f"{mapped.link} /mnt auto {fstab_options(mapped.mapping.name)} 0 0",
        )


def _snapshot(selector: Selector) -> str | int | None:
    if selector is not NO_SELECTOR and not selector:
        misuse("Please specify the id or the tag of a snapshot")
    return selector.snap_id or os.fsdecode(selector.tag) or None


def _endpoint(session: Session, nbd: str | None) -> Endpoint:
    """:raises ConfigError: the NBD address of the sheep is unknown."""
    local = local_endpoint(session.host, session.port)
    if nbd is None:
        if local is None or not local.nbd:
            raise ConfigError(
                f"the configuration of this host names no NBD address for the sheep at {session.address}. Specify "
                "it with --nbd, or set this host up with 'sheep join --gateway'"
            )
        return Endpoint(local.sheep, local.nbd, service=local.service)
    try:
        place = parse_address(nbd)
    except ValueError:
        misuse("Invalid --nbd: specify HOST:PORT or unix:PATH")
    addresses = (f"unix:{os.path.abspath(place)}" if isinstance(place, str) else nbd,)
    if local is not None:
        return Endpoint(local.sheep, addresses, service=local.service)
    return Endpoint(session.address, addresses, certificate_path(session.certificate) or "")


@app.command("unmap", context_settings=classic("shT"))
def unmap(
    name: Annotated[str, Argument(metavar="<vdiname|device>")],
    selector: Snapshot = NO_SELECTOR,
    force: Annotated[
        bool, Option("-f", "--force", help="also remove a device that is in use; its users get I/O errors")
    ] = False,
) -> None:
    """Remove the block device of a mapped volume, also for later boots."""
    snapshot = _snapshot(selector)
    with _failing(f"unmap {name}"):
        mappings = Mappings()
        mapped = mappings.find(name + (f"@{snapshot}" if snapshot else ""))
        mappings.unmap(mapped.mapping.name, force=force)


@app.command("mapped", context_settings=classic("hT"))
def list_mappings(as_json: Json = False) -> None:
    """List the volumes that are mapped on this host."""
    with _failing("list the mappings"):
        found = Mappings().list()
    if as_json:
        print_json([_document(mapped) for mapped in found])
        return
    rows = [("Link", "Device", "Size", "Mode", "Persistent", "State", "Volume"), *map(_row, found)]
    widths = [max(len(os.fsencode(cell)) for cell in column) for column in zip(*rows, strict=True)]
    for row in rows:
        sys.stdout.write("  ".join(map(pad, row, widths, strict=False)).rstrip() + "\n")
    for mapped in found:
        if mapped.status.state is not State.CONNECTED:
            sys.stdout.write(f"{mapped.link}: {inert(mapped.status.reason)}\n")


def _row(mapped: Mapped) -> tuple[str, ...]:
    device = mapped.device
    return (
        mapped.link,
        device.path if device else "-",
        format_size(device.size_bytes) if device else "-",
        "ro" if mapped.mapping.read_only else "rw",
        "yes" if mapped.mapping.persistent else "no",
        mapped.status.state,
        inert(mapped.status.volume) or "-",
    )


def _document(mapped: Mapped) -> dict[str, object]:
    mapping, device, status = mapped.mapping, mapped.device, mapped.status
    return {
        "name": mapping.name,
        "link": mapped.link,
        "device": device.path if device else None,
        "size": device.size_bytes if device else None,
        "volume": status.volume or None,
        "volume_id": mapping.volume.volume,
        "snapshot": mapping.volume.snapshot,
        "read_only": mapping.read_only,
        "persistent": mapping.persistent,
        "timeout": mapping.timeout_s,
        "state": status.state.value,
        "reason": status.reason or None,
        "pid": status.pid or None,
    }
