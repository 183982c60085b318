"""The words of a command line, brought into the order and number that a subcommand expects.

People type options first (``dog -p 7001 vdi list``), sizes as dog prints them (``20 GB``), and a snapshot's tag without
its ``-s``. Unambiguous variants are accepted. A surplus word is an error, and is never ignored.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Container, Sequence

from sheepdog_cli.dog.declarations import COMMON, Command
from sheepdog_cli.dog.session import misuse

_UNIT = re.compile(r"[KMGTP]i?B?|B", re.IGNORECASE)
_NUMBER = re.compile(r"\+?[0-9]*[.,]?[0-9]+")


def names_first(words: Sequence[str]) -> list[str]:
    """COMMAND and SUBCOMMAND, then the common options that stood before or between them, then the rest."""
    known = {f"-{option.letter}": option for option in COMMON if option.letter}
    known |= {f"--{option.name}": option for option in COMMON}
    takers = {spelling for spelling, option in known.items() if option.argument}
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


def refuse_rest(command: Command, word: Command, given: Container[str], arguments: Sequence[str], target: str) -> None:
    """Refuses more arguments than the command takes. Empty ones (``"$UNSET"``) are not counted.

    :param word: the nested word that takes the arguments, or the command itself.
    :param given: the long names of the options on the command line.
    :param target: the options that choose the sheep, for the command that the error proposes.
    :raises Usage: there are too many; the error was printed, with what was probably meant.
    """
    takes = len(word.arguments)
    rest = [one for one in arguments[takes:] if one]
    if not rest or any(argument.many for argument in word.arguments):
        return
    lines = [f"'dog {word.title}' does not take {shlex.join(rest)}; nothing was done"]
    proposal = f"Perhaps you mean: dog {word.title}{target}"
    letters = command.style.forgotten
    typed = {option.letter for option in command.options() if option.name in given}
    if len(rest) == len(letters) and letters[-1] not in typed:
        options = " ".join(f"-{letter} {shlex.quote(one)}" for letter, one in zip(letters, rest, strict=True))
        lines.append(f"{proposal} {options} {shlex.join(arguments[:takes])}")
    elif command.style.commas and takes:
        lines.append(f"{proposal} {','.join(map(shlex.quote, arguments))}")
    misuse(*lines)
