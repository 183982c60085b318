"""Gives commands the management API, over the connection of their session."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from sheepdog.client.admin import Call
from sheepdog.client.management import Client, SheepTooOld, Volume
from sheepdog.errors import InvalidParameters, SheepdogError, TransportError
from sheepdog.model.settings import Change, batches
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire import commands
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, EXIT_USAGE, Quit, Session, as_text, complain, fail, misuse, name_bytes
from sheepdog_cli.dog.values import NO_SELECTOR, Selector

EXPLAINED = (Result.INVALID_PARMS, Result.NO_SUPPORT)
"""The original's words for these results would hide why a disk class is refused."""


def cluster(session: Session) -> Client:
    """The API of the contacted sheep. It does not fail over, because scripts expect an error from a dead sheep."""
    return Client(session.call)


def warned(volume: Volume) -> Volume:
    """Prints the warning of a new volume, if it has one."""
    if volume.warning:
        complain(f"Warning: VDI {as_text(volume.name)} was created, but {volume.warning}")
    return volume


def settings(call: Call, subject: str) -> dict[bytes, tuple[int, str]]:
    """Version and text of all settings of the subject, by name. A sheep that knows no settings has none."""
    found: dict[bytes, tuple[int, str]] = {}
    command = commands.Settings(subject=subject)
    with suppress(SheepTooOld):
        while True:
            answer = Client(call).send_command(command)
            found.update({name: (version, text) for name, version, text in answer["settings"]})
            if not answer["more"]:
                break
            command.after = answer["settings"][-1][0]
    return found


def change_settings(call: Call, changes: Iterable[Change]) -> None:
    """:raises Changed: the version of one of the settings has changed meanwhile."""
    for batch in batches(changes):
        Client(call).send_command(commands.Set(changes=[list(change) for change in batch]))


def users(call: Call, name: bytes, selector: Selector = NO_SELECTOR) -> list[str]:
    """The clients that have the volume or snapshot open. Empty if the sheep knows no management commands."""
    with suppress(SheepTooOld):
        return list(
            Client(call).send_command(commands.Users(name=name, id=selector.snap_id, tag=selector.tag))["users"]
        )
    return []


def api_name(shown: str) -> str:
    """A name or tag from the command line as the API spells it, which differs in a locale that is not UTF-8."""
    return decode_name(name_bytes(shown))


def snapshot_ref(shown: str, selector: Selector) -> tuple[str, str | int]:
    """The snapshot that ``-s`` selects."""
    return api_name(shown), selector.snap_id or decode_name(selector.tag)


@contextmanager
def failing(what: str) -> Iterator[None]:
    """An error of the cluster ends the command, and says what could not be done."""
    try:
        yield
    except SheepdogError as error:
        fail(f"Failed to {what}: {error}", EXIT_USAGE if isinstance(error, InvalidParameters) else error.exit_code)


@contextmanager
def changing(what: str) -> Iterator[None]:
    """As ``failing``, but invalid parameters are a usage error, and an unreachable sheep gets no second message."""
    try:
        yield
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except InvalidParameters as error:
        misuse(str(error))
    except SheepdogError as error:
        fail(f"Failed to change {what}: {error}")
