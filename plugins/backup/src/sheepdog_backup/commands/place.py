"""Shared code of the ``dog backup`` subcommands: opens the repository, and exits with a message on errors."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Annotated, NamedTuple

from typer import Argument, Option

from sheepdog.api import ConfigError, SheepdogError
from sheepdog_backup import Locked, NoRepository, Place, Vault, not_later, open_place, open_vault, time_of
from sheepdog_cli.api import EXIT_FAILURE, EXIT_USAGE, fail, give_to_service, misuse, passphrase

Location = Annotated[str, Argument(metavar="<repository>")]
Endpoint = Annotated[
    str | None,
    Option(
        "--endpoint",
        metavar="url",
        help="URL of the S3 server (default: AWS_ENDPOINT_URL or the AWS configuration files)",
    ),
]
OfCluster = Annotated[
    str | None,
    Option("--cluster", metavar="id", help="use only this cluster's backups, if several clusters share the repository"),
]
Replaced = Annotated[
    bool, Option("--replaced", help="also expire the last backup of an earlier volume with the same name")
]


class Repository(NamedTuple):
    """What the command line says about a repository."""

    location: str
    endpoint: str | None
    passphrase_file: str | None

    def passphrase(self) -> bytes:
        """From the file, or else from the terminal."""
        return passphrase(self.passphrase_file, self.location, f"Passphrase of the backups in {self.location}")


@contextmanager
def failing(absent: str = "") -> Iterator[None]:
    """Ends the command with the message of any error in the block, or with ``absent`` if there is no repository."""
    try:
        yield
    except SheepdogError as error:
        if absent and isinstance(error, NoRepository):
            fail(absent)
        fail(str(error), EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILURE)


def place_of(repository: Repository, *, create: bool = False, absent: str = "") -> Place:
    """The directory or bucket of the repository. One that cannot be used ends the command."""
    with failing(absent):
        place = open_place(repository.location, endpoint=repository.endpoint, create=create)
    with suppress(OSError):  # a bucket is no directory
        if create and set(os.listdir(repository.location)) <= {"lost+found"}:
            give_to_service(repository.location)  # the node runs the scheduled backups
    return place


def open_backups(repository: Repository, *, create: bool = False, absent: str = "") -> Vault:
    """Opens the repository, and asks for the passphrase if it is encrypted.

    :param create: create a repository if the location is empty.
    :param absent: what to say if there are no backups, and ``create`` is off.
    :raises Quit: the repository cannot be used; the reason is on stderr.
    """
    place = place_of(repository, create=create, absent=absent)
    given = repository.passphrase_file is not None
    with failing(absent):
        try:
            return open_vault(place, repository.passphrase if given else None, create=create)
        except Locked:
            if given:
                raise
            return open_vault(place, repository.passphrase)


def cluster_option(text: str | None) -> str | None:
    """The id that ``--cluster`` names. Any other text is a usage error."""
    if text is None:
        return None
    identity = text.strip().lower()
    if not re.fullmatch(r"[0-9a-f]{16}", identity):
        misuse(f"--cluster takes the 16 hex digits that 'dog backup list' shows for a cluster, not {text!r}")
    return identity


def shown_time(moment: float) -> str:
    """The time in the local time zone, for display."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(moment))


def at_option(text: str) -> Callable[[str], bool]:
    """Which runs ``--at`` means: the one with that id, or those up to that time. Any other text is a usage error."""
    text = text.strip()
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
