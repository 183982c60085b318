"""Escapes control characters in dog's output, because names, labels and the messages of sheep are untrusted."""

from __future__ import annotations

import io
import os
import re
import sys
import unicodedata

from sheepdog.model.inert import inert

_OURS = re.compile(r"(^\r|\033\[[01]m)")  # a progress line that starts again, and bold type
_LEAD = re.compile(r"(?:\w+  )? *(?:[-*!] )?")
_PIECE = re.compile(r"\(?'[^']+'\S*|\S+")
_STRAY_BYTES = "".join(map(chr, range(0xDC80, 0xDCA0)))


def printable(text: str, keep: str = "", *, terminal: bool = True) -> str:
    """The text with its control characters spelled out, except for those in ``keep``.

    A pipe or a file also keeps tabs, and the bytes of names that are in another encoding than its own.
    """
    if text.isprintable():
        return text
    if terminal:
        return inert(text, keep)
    try:
        as_utf8 = os.fsencode(text).decode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return inert(text, keep)
    return os.fsdecode(inert(as_utf8, f"{keep}\t{_STRAY_BYTES}").encode("utf-8", "surrogateescape"))


def cells(text: str) -> int:
    """How many columns of a terminal a printable text takes: two for a wide letter, and none for a combining mark."""
    if text.isascii():
        return len(text)
    visible = (letter for letter in text if unicodedata.category(letter) not in ("Mn", "Me", "Cf"))
    return sum(2 if unicodedata.east_asian_width(letter) in "WF" else 1 for letter in visible)


def columns() -> int:
    """The width of the terminal on stdout; 0 if that is no terminal, or does not know its width."""
    if not sys.stdout.isatty():
        return 0
    import shutil

    return shutil.get_terminal_size((0, 0)).columns


def wrapped(line: str, width: int) -> list[str]:
    """A printable line in parts that fit the width, unless that is 0. A word or a quoted command stays in one piece.

    The further parts are indented as far as the first word, behind any mark or title.
    """
    if not width or cells(line) <= width:
        return [line]
    lead = _LEAD.match(line)
    start = lead.end() if lead else 0
    first, *words = _PIECE.findall(line, start) or [""]
    parts = [line[:start] + first]
    for word in words:
        if cells(parts[-1]) + 1 + cells(word) <= width:
            parts[-1] += f" {word}"
        else:
            parts.append(" " * min(start, max(width - cells(word), 0)) + word)
    return parts


class _Protected(io.TextIOWrapper):
    terminal = False

    def write(self, text: str, /) -> int:
        parts = _OURS.split(text) if self.terminal else [text]
        parts[::2] = [printable(part, "\n\t", terminal=self.terminal) for part in parts[::2]]
        super().write("".join(parts))
        return len(text)


def protect_terminal() -> None:
    """Spells out the control characters in the text on stdout and stderr. A pipe may lead to a terminal too."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        buffer = open(stream.fileno(), "wb", closefd=False)  # noqa: SIM115  for the life of the process
        at_once = stream.isatty() or stream.line_buffering or stream.write_through
        protected = _Protected(buffer, stream.encoding, stream.errors, line_buffering=at_once)
        protected.terminal = stream.isatty()
        setattr(sys, name, protected)
