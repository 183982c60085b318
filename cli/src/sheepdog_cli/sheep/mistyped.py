"""Keeps ``sheep status`` or ``sheep jion`` from starting an open daemon on a new directory of that name."""

from __future__ import annotations

import os
import re
from itertools import takewhile
from operator import eq

from sheepdog_cli.help_text import summaries
from sheepdog_cli.sheep.arguments import Refused
from sheepdog_cli.sheep.options import SETUP

OF_OTHER_DAEMONS = {
    **{verb: f"systemctl {verb} sheepdog" for verb in ("start", "stop", "restart")},
    **{name: f"sheep --{name}" for name in ("help", "version")},
}
LETTERS_MIN = 4  # too many words differ from a shorter one in one letter


def refuse_command(word: str) -> None:
    """:raises Refused: the PATH of the command line names no directory, and resembles a command."""
    if not re.fullmatch(r"[a-z][a-z-]*", word, re.IGNORECASE) or os.path.isdir(word):
        return
    commands, typed = _commands(), word.lower()
    meant = commands.get(typed) or next((commands[one] for one in commands if _is_typo(typed, one)), None)
    if meant is not None:
        raise Refused(
            f"There is no directory '{word}'. Did you mean '{meant}'?\n"
            f"To start a sheep on a new directory of that name, write ./{word}"
        )


def _commands() -> dict[str, str]:
    """For each word of a command, the command that was most likely meant."""
    titles = [title.split() for title in summaries()]
    found = {verb: f"sheep {verb}" for verb in SETUP} | OF_OTHER_DAEMONS
    for at in (0, 1):
        for words in titles:
            if words[at:]:
                found.setdefault(words[at], " ".join(["dog", *words[: at + 1]]))
    return found


def _is_typo(typed: str, command: str) -> bool:
    """Whether one letter is missing, extra or wrong, or two neighbours have changed places."""
    if len(command) < LETTERS_MIN:
        return False
    same = len(list(takewhile(bool, map(eq, typed, command, strict=False))))
    ours, theirs = typed[same:], command[same:]
    return ours[1:] in (theirs, theirs[1:]) or ours == theirs[1:] or ours[1::-1] + ours[2:] == theirs
