"""Decides whether the records of some nodes name every change of a time."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

Host: TypeAlias = tuple[str, int]
"""The address of a node, and its zone."""


def covers(served: Iterable[Host], answered: Iterable[Host], *, redundant: bool, idle: Host | None = None) -> bool:
    """Whether a node that has answered took part in every change.

    If every change has reached two zones, the records of one zone may be missing. An answer from another zone shows
    that there has been a second one throughout.

    :param served: all nodes that have served shards in that time.
    :param answered: those whose records reach over all of it.
    :param redundant: no object has had all its shards in one zone while another zone had a storage node.
    :param idle: one of ``served`` that is known to have taken part in no change.
    """
    answers = set(answered)
    silent = {(name, zone) for name, zone in served} - answers
    zones = {zone for _, zone in silent}
    if redundant and len(zones) == 1 and any(zone not in zones for _, zone in answers):
        return True
    return bool(answers) and silent <= {idle}
