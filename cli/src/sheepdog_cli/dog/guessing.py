"""Finds the commands that a user may have meant by words that name none."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from difflib import get_close_matches

from sheepdog_cli.dog.tasks import TASKS

SUGGESTIONS_MAX = 3

# What other tools call our subjects and commands.
_SUBJECTS = {
    **dict.fromkeys(("volume", "volumes", "vol", "vdis", "image", "images"), "vdi"),
    **dict.fromkeys(("host", "hosts", "nodes"), "node"),
    **dict.fromkeys(("disk", "disks"), "node md"),
    **dict.fromkeys(("snap", "snapshots"), "vdi snapshot"),
}
_WORDS = {"ls": "list", "rm": "delete", "remove": "delete", "show": "info", "snap": "snapshot", "status": "health"}


def for_first_word(words: Sequence[str], subjects: Iterable[str]) -> list[str]:
    """The commands for an unknown first word: ``cluster health`` for ``health``, ``vdi list`` for ``volume ls``."""
    typed, titles = words[0].lower(), [title for commands in TASKS.values() for title in commands]
    if subject := _SUBJECTS.get(typed):
        whole = [f"{subject} {name}" for word in words[1:2] for name in (word, _WORDS.get(word))]
        return [title for title in whole if title in titles][:1] or [subject]
    found = [title for title in titles if title.partition(" ")[2] == typed]
    found = found or [title for title in titles if title.partition(" ")[2] == _WORDS.get(typed)]
    return found[:SUGGESTIONS_MAX] or _similar(typed, subjects)


def for_second_word(subject: str, typed: str, known: Iterable[str]) -> list[str]:
    """The commands for an unknown word after a subject. Only a terminal gets any: scripts get the original's list."""
    names = list(known)
    usual = [name for name in names if name == _WORDS.get(typed.lower()) and sys.stderr.isatty()]
    return [f"{subject} {name}" for name in usual or _similar(typed.lower(), names)]


def _similar(typed: str, known: Iterable[str]) -> list[str]:
    return get_close_matches(typed, list(known), n=1, cutoff=0.7) if sys.stderr.isatty() else []
