"""The words of a command line, brought into the order and number that a subcommand expects.

People type options first (``dog -p 7001 vdi list``), sizes as dog prints them (``20 GB``), and a snapshot's tag without
its ``-s``. What can only mean one thing is understood; a word that nobody takes is an error, never dropped in silence.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from sheepdog_cli.dog.session import Options, misuse
from sheepdog_cli.dog.table import CERTIFICATE, COMMON, JSON, Command, Nested

_UNIT = re.compile(r"[KMGTP](i?B)?|B", re.IGNORECASE)
_NUMBER = re.compile(r"\+?[0-9]*[.,]?[0-9]+")


def names_first(words: Sequence[str]) -> list[str]:
    """COMMAND and SUBCOMMAND, then the common options that stood before or between them, then the rest."""
    takers = {f"-{option.letter}" for option in COMMON.values() if option.argument}
    takers |= {f"--{option.name}" for option in (*COMMON.values(), CERTIFICATE) if option.argument}
    known = {f"-{option.letter}" for option in COMMON.values()} | {f"--{option.name}" for option in COMMON.values()}
    known |= {f"--{JSON.name}", f"--{CERTIFICATE.name}"}
    names: list[str] = []
    early: list[str] = []
    rest = list(words)
    while rest and len(names) < 2:
        word = rest[0]
        if not word.startswith("-"):
            names.append(rest.pop(0))
        elif word in known:
            count = 2 if word in takers else 1
            early += rest[:count]
            del rest[:count]
        elif word.partition("=")[0] in takers or (word[:2] in takers and not word.startswith("--")):
            early.append(rest.pop(0))  # --port=7001, -p7001
        else:
            break
    return names + early + rest


def join_units(arguments: Sequence[str]) -> list[str]:
    """The arguments of a command that takes a name and sizes: ``20 GB`` is one of them."""
    joined: list[str] = []
    for word in arguments:
        if len(joined) > 1 and _UNIT.fullmatch(word) and _NUMBER.fullmatch(joined[-1]):
            joined[-1] += word
        else:
            joined.append(word)
    return joined


def refuse_rest(command: Command, nested: Sequence[Nested], options: Options, arguments: Sequence[str]) -> None:
    """There are no more arguments than the subcommand takes. Empty ones (``"$UNSET"``) are not counted.

    :raises Usage: there are; said on stderr, with what was probably meant.
    """
    takes = nested[-1].takes if nested else command.takes
    rest = [word for word in arguments[takes:] if word]
    if not rest:
        return
    name = " ".join(["dog", command.title, *(word.name for word in nested)])
    lines = [f"'{name}' does not take {' '.join(shlex.quote(word) for word in rest)}; nothing was done"]
    letters = [letter for letter in _MEANT.get(command.name, "") if command.family == "vdi"]
    if letters and "snapshot" not in options and "copies" not in options and len(rest) == len(letters):
        given = " ".join(f"-{letter} {shlex.quote(word)}" for letter, word in zip(letters, rest, strict=True))
        taken = " ".join(shlex.quote(word) for word in arguments[:takes])
        lines.append(f"Perhaps you mean: {name}{options.target()} {given} {taken}")
    elif command.name == "md" and takes:
        disks = ",".join(shlex.quote(word) for word in arguments)
        lines.append(f"Perhaps you mean: {name}{options.target()} {disks}")
    misuse(*lines)


# The options whose arguments people type as bare words behind the name.
_MEANT = {
    "snapshot": "s",
    "rollback": "s",
    "restore": "s",
    "check": "s",
    "track": "s",
    "object": "s",
    "lock": "s",
    "clone": "s",
    "backup": "Fs",
    "diff": "Fs",
    "alter-copy": "c",
}
