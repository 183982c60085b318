"""``dog vdi map``, ``dog vdi unmap`` and ``dog vdi mapped``: volumes as kernel block devices of this host."""

from __future__ import annotations

import os
import sys

from sheepdog.client.connection import parse_address
from sheepdog.client.mapping.host import Mapped, Mappings
from sheepdog.client.mapping.launchers import fstab_options
from sheepdog.client.mapping.records import DeviceBusy, Endpoint, MappingConflict, NotMapped, State
from sheepdog.errors import ConfigError, SheepdogError, TransportError
from sheepdog.model.inert import inert
from sheepdog.wire.results import Result
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    Session,
    advise,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.local_endpoint import local_endpoint
from sheepdog_cli.reach import VARIABLE
from sheepdog_cli.sizes import format_size, parse_decimal

TIMEOUT_S_MAX = 365 * 24 * 3600


def run(session: Session) -> None:
    verb = session.command.name
    try:
        {"map": _map, "unmap": _unmap, "mapped": _list}[verb](session, Mappings())
    except BrokenPipeError:
        raise
    except (SheepdogError, OSError) as error:
        what = "list the mappings" if verb == "mapped" else f"{verb} {session.arguments[0]}"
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


def _map(session: Session, mappings: Mappings) -> None:
    options, volume = session.options, session.arguments[0]
    if not name_bytes(volume):
        misuse("Please specify the name of a volume")
    timeout_s = parse_decimal(str(options.get("timeout")), 1, TIMEOUT_S_MAX) if "timeout" in options else None
    if "timeout" in options and timeout_s is None:
        misuse(f"Invalid --timeout: specify a number of seconds from 1 to {TIMEOUT_S_MAX}")
    if options.get("as") is True:
        misuse("Invalid --as: the name is empty")
    mapped = mappings.map(
        _endpoint(session),
        volume,
        _snapshot(session),
        name=options.get("as"),
        read_only="read-only" in options,
        persistent="persistent" in options,
        timeout_s=timeout_s,
    )
    if options.json:
        print_json(_document(mapped))
    else:
        sys.stdout.write(f"{mapped.link}\n")
    if mapped.mapping.persistent:
        advise(
            "To mount it at each boot, add a line like this to /etc/fstab:",
            f"{mapped.link} /mnt auto {fstab_options(mapped.mapping.name)} 0 0",
        )


def _snapshot(session: Session) -> str | int | None:
    selector = session.options.get("snapshot", NO_SELECTOR)
    if "snapshot" in session.options and not selector:
        misuse("Please specify the id or the tag of a snapshot")
    return selector.snap_id or os.fsdecode(selector.tag) or None


def _endpoint(session: Session) -> Endpoint:
    """:raises ConfigError: the NBD address of the sheep is unknown."""
    nbd = session.options.get("nbd")
    local = local_endpoint(session.host, session.port)
    if nbd is None:
        if local is None or not local.nbd:
            raise ConfigError(
                f"the configuration of this host names no NBD address for the sheep at {session.address}. Specify "
                "it with --nbd, or set this host up with 'sheep join --gateway'"
            )
        return local
    try:
        place = parse_address(str(nbd))
    except ValueError:
        misuse("Invalid --nbd: specify HOST:PORT or unix:PATH")
    addresses = (f"unix:{os.path.abspath(place)}" if isinstance(place, str) else nbd,)
    if local is not None:
        return Endpoint(local.sheep, addresses, service=local.service)
    certificate = session.options.get("certificate", os.environ.get(VARIABLE))
    return Endpoint(session.address, addresses, os.path.abspath(certificate) if certificate else "")


def _unmap(session: Session, mappings: Mappings) -> None:
    snapshot = _snapshot(session)
    mapped = mappings.find(session.arguments[0] + (f"@{snapshot}" if snapshot else ""))
    mappings.unmap(mapped.mapping.name, force=session.options.force)


def _list(session: Session, mappings: Mappings) -> None:
    found = mappings.list()
    if session.options.json:
        print_json([_document(mapped) for mapped in found])
        return
    rows = [("Link", "Device", "Size", "Mode", "Persistent", "State", "Volume"), *map(_row, found)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        sys.stdout.write("  ".join(map(str.ljust, row, widths)).rstrip() + "\n")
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
