"""What the subcommands of ``dog backup`` have in common: they open the place, and end with a message if it fails."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from sheepdog.errors import ConfigError, SheepdogError
from sheepdog_cli.dog.passphrases import OPTION as PASSPHRASE_OPTION
from sheepdog_cli.dog.passphrases import passphrase
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_USAGE, Session, fail, misuse

if TYPE_CHECKING:
    from sheepdog_backup import Place, Vault

WANTED = "Backups need a package that is not installed here; try: pip install sheepdog-backup"


@contextmanager
def failing() -> Iterator[None]:
    """What goes wrong inside ends the command with its reason."""
    try:
        yield
    except SheepdogError as error:
        fail(str(error), EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILURE)


def place_of(session: Session, *, create: bool = False, absent: str = "") -> Place:
    """The first argument.

    :raises Quit: it cannot be a place for backups; said on stderr.
    """
    try:
        from sheepdog_backup import open_place
    except ImportError as error:
        missing = getattr(error, "name", None) or ""
        fail(WANTED if missing.startswith("sheepdog") else f"{WANTED} ({error})")
    with failing(), _said_if_absent(absent):
        return open_place(session.arguments[0], endpoint=session.options.get("endpoint"), create=create)


@contextmanager
def _said_if_absent(absent: str) -> Iterator[None]:
    from sheepdog_backup import NoRepository

    try:
        yield
    except NoRepository:
        if absent:
            fail(absent)
        raise


def open_backups(session: Session, *, create: bool = False, absent: str = "") -> Vault:
    """The place, opened. Of an encrypted one the passphrase is asked for.

    :param create: it may be an empty one.
    :param absent: what to say if there are no backups, and ``create`` is off.
    :raises Quit: it cannot be used; said on stderr.
    """
    place = place_of(session, create=create, absent=absent)
    from sheepdog_backup import Locked, open_vault

    def ask() -> bytes:
        return passphrase(session, f"Passphrase of the backups in {session.arguments[0]}")

    with failing(), _said_if_absent(absent):
        try:
            return open_vault(place, ask if PASSPHRASE_OPTION in session.options else None, create=create)
        except Locked:
            if PASSPHRASE_OPTION in session.options:
                raise
            return open_vault(place, ask)


def cluster_option(session: Session) -> str | None:
    """The id that ``--cluster`` names.

    :raises Usage: it is none; said on stderr.
    """
    text = session.options.get("cluster")
    if text is None:
        return None
    identity = str(text).strip().lower()
    if not re.fullmatch(r"[0-9a-f]{16}", identity):
        misuse(f"--cluster takes the 16 hex digits that 'dog backup list' shows for a cluster, not {text!r}")
    return identity


def shown_time(moment: float) -> str:
    """For people, in their time zone."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(moment))


def at_option(session: Session) -> Callable[[str], bool]:
    """Which runs ``--at`` means: the one with that id, or those up to that time.

    :raises Usage: it is neither; said on stderr.
    """
    from sheepdog_backup import not_later, time_of

    text = str(session.options.get("at", "")).strip()
    if not text:
        return lambda run: True
    try:
        time_of(text)
        return lambda run: run == text
    except ValueError:
        pass
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        misuse(f"--at takes a time such as '2026-08-01 14:30', or an id that 'dog backup list' shows, not {text!r}")
    if len(text) <= len("2026-08-01"):
        moment += timedelta(days=1, seconds=-1)  # that day
    elif ":" in text and moment.second == 0 and text.count(":") == 1:
        moment += timedelta(seconds=59)  # that minute, as listings show it
    return not_later(moment.timestamp() + 0.999)
