"""Gets the passphrases of encrypted volumes, from the source that an option names or from the terminal.

A passphrase is never an argument, because every user of the host can read a command line.
"""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING, Annotated, NoReturn

from typer import Option

from sheepdog.client import volume
from sheepdog.client.encryption_record import record_of
from sheepdog.errors import ConfigError, InvalidParameters, TransportError
from sheepdog.model.inode import ENCRYPTED
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_USAGE, Quit, Session, complain, fail, reporting

if TYPE_CHECKING:
    from sheepdog.encryption.luks import Header

OPTION = "--passphrase-file"
NEW_OPTION = "--new-passphrase-file"
_SOURCES = "a file, a directory or command:PROGRAM"

PassphraseFile = Annotated[str | None, Option(OPTION, metavar="file", help=f"read the passphrase from {_SOURCES}")]
NewPassphraseFile = Annotated[
    str | None, Option(NEW_OPTION, metavar="file", help=f"read the new passphrase from {_SOURCES}")
]


def passphrase(source: str | None, name: str, question: str, *, option: str = OPTION, new: bool = False) -> bytes:
    """The passphrase from ``source``, or else what the user types.

    :param source: the value of ``option``.
    :param name: of the volume or repository; a directory or a program has a passphrase for each name.
    :param question: for the prompt, as ``Passphrase of VDI x``.
    :param new: it is typed twice.
    :raises Quit: no passphrase was obtained; the error was printed.
    """
    from sheepdog.encryption.passphrases import Passphrases, passphrase_bytes

    with reporting(ConfigError, code=EXIT_USAGE):
        if source is not None:
            return Passphrases(source).of(name)
        typed = _ask(f"{question}: ", option)
        if new and typed != _ask("Repeat the passphrase: ", option):
            fail("The passphrases do not match; nothing was done", EXIT_USAGE)
        return passphrase_bytes(typed, "the input")


def new_passphrase(source: str | None, name: str, question: str) -> bytes:
    """As ``passphrase``, for the value of ``--new-passphrase-file``. A typed one is asked for twice."""
    return passphrase(source, name, question, option=NEW_OPTION, new=True)


def _ask(prompt: str, option: str) -> str:
    from getpass import getpass

    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        # getpass would read stdin and show what is typed.
        fail(f"There is no terminal to prompt for the passphrase: specify a file with {option}", EXIT_USAGE)
    try:
        return getpass(prompt)
    except EOFError:
        fail("No passphrase was typed; nothing was done", EXIT_USAGE)


def header_of(inode: volume.Inode) -> Header | None:
    """The LUKS2 header of an encrypted volume, or ``None``. An unknown or unreadable one ends the command."""
    from sheepdog.client.plain import read_header

    shown = os.fsdecode(inode.header.name)
    try:
        return read_header(inode)
    except volume.ObjectReadError as error:
        if record_of(inode) == ENCRYPTED:
            fail(f"VDI {shown} is encrypted, and its header cannot be read: {error}")
        return None  # treated as unencrypted: the command then fails, or saves what is left
    except TransportError:
        raise Quit(EXIT_FAILURE) from None
    except InvalidParameters as error:
        fail(f"VDI {shown} is encrypted, and cannot be opened: {error}")


def unlocked(inode: volume.Inode, header: Header, source: str | None, given: bytes | None = None) -> tuple[int, bytes]:
    """Unlocks the volume, and returns the number of the key slot and the volume's key.

    :param source: the value of ``--passphrase-file``.
    :param given: the passphrase, if it was asked for already.
    :raises Quit: the passphrase is wrong; the error was printed.
    """
    from sheepdog.client.plain import unlock

    shown = os.fsdecode(inode.header.name)
    secret = passphrase(source, shown, f"Passphrase of VDI {shown}") if given is None else given
    with reporting((InvalidParameters, ConfigError), f"VDI {shown} stays locked"):
        return unlock(inode, header, secret)


def open_disk(inode: volume.Inode, source: str | None, *, flags: int = 0) -> volume.Volume:
    """Opens the volume as guests see it, and asks for the passphrase of an encrypted one."""
    header = header_of(inode)
    if header is None:
        return volume.Volume(inode, flags=flags)
    from sheepdog.client.plain import UnlockedVolume

    return UnlockedVolume(inode, header, unlocked(inode, header, source)[1], flags=flags)


def not_encrypted(shown: str) -> NoReturn:
    fail(f"VDI {shown} is not encrypted; 'dog vdi create --encrypted' creates an encrypted one", EXIT_USAGE)


def warn_of_loss(session: Session, shown: str) -> None:
    """Warns that the data is lost with the passphrase. Call this before the volume holds data."""
    complain(f"If you lose the passphrase of VDI {shown}, its data cannot be recovered.")
    complain(f"To add a spare passphrase: dog vdi key add{session.target} {shlex.quote(shown)}")
