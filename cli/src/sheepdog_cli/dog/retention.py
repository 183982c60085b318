"""The options that say how many snapshots or backups are kept."""

from __future__ import annotations

from dataclasses import fields

from sheepdog.model.retention import Retention
from sheepdog_cli.dog.session import Session, misuse
from sheepdog_cli.sizes import parse_decimal

NUMBER_MAX = 100_000


def retention(session: Session) -> Retention:
    """What ``--hourly``, ``--daily`` and so on say; nothing where none is given.

    :raises Usage: one is no number; said on stderr.
    """
    counts = {}
    for field in fields(Retention):
        text = session.options.get(field.name)
        if text is None:
            continue
        count = parse_decimal(str(text).strip(), 0, NUMBER_MAX)
        if count is None:
            misuse(f"Invalid number '{text}' for --{field.name}: expected the number to keep, such as 30")
        counts[field.name] = count
    return Retention(**counts)
