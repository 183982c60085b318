"""Selects the volumes of a command: those that it names, and those with the labels of ``--label``."""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.client.orders import settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model import labels
from sheepdog.model.settings import CACHE, LABELS, WRITE_BACK
from sheepdog_cli.dog.session import EXIT_MISSING, EXIT_SYSTEM, Session, Usage, fail, misuse, name_text


def wanted(label: Sequence[str] | None) -> dict[str, str]:
    """The labels of ``--label``. An invalid one is a usage error."""
    try:
        return dict(labels.parse(text) for text in label or ())
    except ValueError as error:
        misuse(str(error))


def known(session: Session) -> dict[bytes, dict[str, str]]:
    """The labels of all volumes that have any. A failure ends the command."""
    try:
        return {name: labels.unpack(text) for name, (_, text) in settings(session.call, LABELS).items()}
    except TransportError:
        fail("Failed to get the labels of vdis", EXIT_SYSTEM)
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to get the labels of vdis: {error}", EXIT_SYSTEM)


def chosen(session: Session, names: Sequence[str] | None, label: Sequence[str] | None) -> list[str]:
    """The names, and then those of all vdis with the labels of ``--label``, each once.

    :raises Usage: neither was given, or a label is invalid.
    :raises Quit: no volume has the labels; the error was printed.
    """
    found = [name for name in names or () if name]
    if label:
        asked = wanted(label)
        labelled = sorted(name for name, its in known(session).items() if labels.matches(its, asked))
        if not labelled:
            fail(f"No vdi has the label {labels.shown(asked)}", EXIT_MISSING)
        found += map(name_text, labelled)
    elif not found:
        raise Usage
    return list(dict.fromkeys(found))


def write_back_volumes(session: Session) -> set[bytes]:
    """The names of all write-back volumes. A failure ends the command."""
    try:
        return {name for name, (_, text) in settings(session.call, CACHE).items() if text == WRITE_BACK}
    except (RequestError, ProtocolError, TransportError) as error:
        fail(f"Failed to get the cache modes of volumes: {error}", EXIT_SYSTEM)
