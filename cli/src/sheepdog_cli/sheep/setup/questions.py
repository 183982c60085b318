"""Asks the operator for what the command line left open, or takes the default if there is no terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable

from sheepdog.errors import ConfigError


class Questions:
    """:param asks: an operator is there to answer."""

    def __init__(self, asks: bool) -> None:
        self.asks = asks

    @classmethod
    def on_terminal(cls) -> Questions:
        """Asks only if an operator can read the question and type an answer."""
        return cls(sys.stdin.isatty() and sys.stdout.isatty())

    def answer[T](self, question: str, default: str | None, take: Callable[[str], T], option: str) -> T:
        """Returns ``take(answer)``, and repeats the question while ``take`` refuses the answer.

        :param default: ``None`` if there is no default.
        :param option: the option that gives the answer on the command line.
        :raises ConfigError: no operator can be asked, and the default is refused or missing.
        """
        if not self.asks:
            if default is None:
                raise ConfigError(f"{question}: specify it with {option}")
            return take(default)
        while True:
            sys.stdout.write(f"{question}{f' [{default}]' if default else ''}: ")
            sys.stdout.flush()
            line = sys.stdin.readline()
            if not line:
                raise ConfigError(f"no answer; specify it with {option}")
            try:
                if line.strip() or default is not None:
                    return take(line.strip() or default or "")
            except ConfigError as error:
                sys.stdout.write(f"{error}\n")
