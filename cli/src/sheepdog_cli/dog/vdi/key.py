"""``dog vdi key``: manages the passphrases of an encrypted volume, and loads its key into a sheep."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Annotated

from typer import Argument, Typer

from sheepdog.client import volume
from sheepdog.client.key_lock import key_lock
from sheepdog.client.management import SheepTooOld
from sheepdog.errors import ConfigError, InvalidParameters, SheepdogError, TransportError
from sheepdog.wire import commands
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import cluster
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.passphrases import (
    NewPassphraseFile,
    PassphraseFile,
    header_of,
    new_passphrase,
    not_encrypted,
    unlocked,
)
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_USAGE, Quit, Session, complain, fail, reporting
from sheepdog_cli.dog.vdi.common import failing_with, open_inode
from sheepdog_cli.dog.vdi.options import VolumeName
from sheepdog_cli.dog.vdi.walk import walk

if TYPE_CHECKING:
    from collections.abc import Callable

    from sheepdog.encryption.luks import Header, HeaderWrite

CHANGED_MEANWHILE = (
    "Another command changed the VDI or its keys in the meantime; check the keys and run this command again"
)
MAY_HAVE_CHANGED = (
    "Failed to write the keys: the VDI has either its previous keys or the new ones. "
    "Keep all passphrases until you have tried them"
)

app = Typer(
    name="key", help="Manage the keys of an encrypted volume.", context_settings=classic("aphT", synopsis="<vdiname>")
)


def _open(session: Session, shown: str) -> tuple[volume.Inode, Header]:
    inode = open_inode(session, shown)
    header = header_of(inode)
    if header is None:
        not_encrypted(shown)
    return inode, header


@app.command("list")
def list_keys(session: Session, shown: VolumeName, as_json: Json = False) -> None:
    """List the keys, and show whether the sheep has one loaded."""
    _, header = _open(session, shown)
    loaded = _ask_sheep(session, header)
    slots = header.slots()
    if as_json:
        keys = [{"slot": slot, "kdf": fields["kdf"]["type"]} for slot, fields in slots.items()]
        print_json({"name": shown, "uuid": header.uuid, "loaded": loaded, "keys": keys})
        return
    sys.stdout.write(f"LUKS2 {header.uuid}\n")
    for slot, fields in slots.items():
        sys.stdout.write(f"key {slot}: {fields['kdf']['type']}\n")
    sys.stdout.write(f"The sheep at {session.address} {'has' if loaded else 'does not have'} its key in memory.\n")


@app.command("add")
def add(
    session: Session, shown: VolumeName, source: PassphraseFile = None, new_source: NewPassphraseFile = None
) -> None:
    """Add a passphrase."""
    inode, header = _open(session, shown)
    _, key = unlocked(inode, header, source)
    _store(session, shown, header, lambda: header.add(_new(new_source, shown), key, os.urandom))


@app.command("change")
def change(
    session: Session, shown: VolumeName, source: PassphraseFile = None, new_source: NewPassphraseFile = None
) -> None:
    """Replace a passphrase."""
    inode, header = _open(session, shown)
    slot, key = unlocked(inode, header, source)
    # The new key is added first, so that the volume always has a usable one.
    _store(session, shown, header, lambda: header.add(_new(new_source, shown), key, os.urandom))
    _store(session, shown, header, lambda: header.remove(slot, os.urandom))
    _tell_of_snapshots(session, inode)


@app.command("remove")
def remove(
    session: Session,
    shown: VolumeName,
    text: Annotated[str | None, Argument(metavar="[number]")] = None,
    source: PassphraseFile = None,
) -> None:
    """Remove a key, by passphrase or by number."""
    inode, header = _open(session, shown)
    if text is None:
        slot, _ = unlocked(inode, header, source)
    elif text.isascii() and text.isdecimal() and int(text) in header.slots():
        slot = int(text)
    else:
        fail(f"There is no key {text}; 'dog vdi key list' shows the keys", EXIT_USAGE)
    if len(header.slots()) == 1:
        fail("This is the last key, and the VDI cannot be opened without one. Add another key first", EXIT_USAGE)
    _store(session, shown, header, lambda: header.remove(slot, os.urandom))
    _tell_of_snapshots(session, inode)


def _new(source: str | None, shown: str) -> bytes:
    return new_passphrase(source, shown, f"New passphrase of VDI {shown}")


def _store(session: Session, shown: str, header: Header, change: Callable[[], list[HeaderWrite]]) -> None:
    """Writes the change to the header, unless the volume or its keys have changed while dog asked for a passphrase."""
    from sheepdog.client.plain import write_changes

    with reporting((InvalidParameters, ConfigError)):
        before = header.revision
        changes = change()
        with key_lock(session.call, header.uuid) as check_lock:
            inode = open_inode(session, shown)
            now = header_of(inode)
            if now is None or now.revision != before:
                fail(CHANGED_MEANWHILE)
            with failing_with(MAY_HAVE_CHANGED):
                for write in changes:
                    check_lock()
                    write_changes(inode, [write])


def _tell_of_snapshots(session: Session, inode: volume.Inode) -> None:
    """Warns that existing snapshots keep their old keys."""
    name = inode.header.name
    if any(walked.header.is_snapshot and walked.header.name == name for walked in walk(session, name=name)):
        complain("Snapshots of the VDI still open with the passphrases that it had when they were made.")
        complain("If one of those passphrases has leaked, copy the data to a new VDI to protect it.")


# ---- the key in the memory of a sheep


@app.command("load")
def load(session: Session, shown: VolumeName, source: PassphraseFile = None) -> None:
    """Load the key into the sheep, which can then serve the volume until it exits."""
    inode, header = _open(session, shown)
    if not session.is_private():
        fail(
            f"The key would cross the network to {session.host} unencrypted. Load it on that sheep's host, use TLS, "
            "or start the sheep with --volume-keys",
            EXIT_USAGE,
        )
    _, key = unlocked(inode, header, source)
    _ask_sheep(session, header, key=key)


@app.command("unload")
def unload(session: Session, shown: VolumeName) -> None:
    """Remove the key from the sheep's memory."""
    _, header = _open(session, shown)
    if not _ask_sheep(session, header, key=b""):
        complain(f"The sheep at {session.address} had no key for VDI {shown}")


def _ask_sheep(session: Session, header: Header, key: bytes | None = None) -> bool:
    """Whether the sheep had the key. It gets ``key``, or forgets its own if that is empty."""
    try:
        return bool(cluster(session).send_command(commands.Key(mark=header.mark, key=key))["had"])
    except SheepTooOld:
        if key is not None:
            fail("This sheep runs a release that does not support encrypted VDIs")
        return False
    except TransportError:
        raise Quit(EXIT_FAILURE) from None
    except SheepdogError as error:
        fail(str(error))
