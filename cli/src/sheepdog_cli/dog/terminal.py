"""Keeps what dog prints from steering the terminal. Names, labels and messages of sheep are written by other people."""

from __future__ import annotations

import io
import re
import sys

from sheepdog.model.inert import inert

_OURS = re.compile(r"(^\r|\033\[[01]m)")  # a progress line that starts again, and bold type


class _Terminal(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        parts = _OURS.split(text)
        parts[::2] = [inert(part, keep="\n\t") for part in parts[::2]]
        super().write("".join(parts))
        return len(text)


def protect_terminal() -> None:
    """Where stdout or stderr is a terminal, control characters that are written to it are spelled out."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream.isatty():
            buffer = open(stream.fileno(), "wb", closefd=False)  # noqa: SIM115  for the life of the process
            setattr(sys, name, _Terminal(buffer, stream.encoding, stream.errors, line_buffering=True))
