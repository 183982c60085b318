"""Prompts, the progress bar, and JSON documents."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from sheepdog_cli.dog.session import Quit, as_text
from sheepdog_cli.dog.terminal import cells
from sheepdog_cli.sizes import format_size

if TYPE_CHECKING:
    from sheepdog.client.jobs import JobReporter

QUESTION = "Are you sure you want to continue? [yes/no]: "

# Five lines of nine columns: a dog that looks at you.
_DOG = (
    "   __",
    "o-''|\\_",
    " \\_/|_)",
    "    |",
    " WW |'",
)
_DOG_COLUMNS = 9


def confirm(prompt: str) -> None:
    """Returns if the user answers yes. Any other answer, or the end of stdin, ends the command with code 0."""
    sys.stdout.write(prompt)
    sys.stdout.flush()
    try:
        answer = sys.stdin.readline()
    except UnicodeDecodeError:
        answer = ""
    if not answer.lower().startswith("yes"):
        raise Quit(0)


def confirm_banner(*sentences: str) -> None:
    """As ``confirm``, with a drawing of a dog beside the sentences. The last sentence is on the fourth line."""
    texts = [""] * (4 - len(sentences)) + list(sentences) + [QUESTION]
    rows = [drawn.ljust(_DOG_COLUMNS) + text for drawn, text in zip(_DOG, texts, strict=True)]
    confirm("\n".join([row.rstrip() for row in rows[:-1]] + rows[-1:]))


def print_json(document: Any) -> None:  # Any: what json can write
    """One JSON document on stdout."""
    import json

    json.dump(document, sys.stdout, indent=2, ensure_ascii=False)
    sys.stdout.write("\n")


def print_bytes(data: bytes | bytearray | memoryview) -> None:
    """Raw bytes on stdout, after all text before."""
    sys.stdout.flush()
    sys.stdout.buffer.write(data)


class Progress:
    """A progress bar, which is shown only on a terminal."""

    def __init__(self, total: int, *, count: bool = False, data_on_stdout: bool = False) -> None:
        """:param count: the numbers are objects, not bytes.
        :param data_on_stdout: stdout gets the data that is moved, so the bar goes to stderr; and nowhere if the data is
            shown on a terminal.
        """
        self.total = total
        self.done = 0
        self._count = count
        self._stream = sys.stderr if data_on_stdout else sys.stdout
        self._shown = sys.stdout.isatty() != data_on_stdout and self._stream.isatty()
        self._open = False  # the bar's line has no newline yet

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def advance(self, amount: int) -> None:
        self.set(self.done + amount)

    def set(self, done: int) -> None:
        """``done`` of ``total``; the line ends when both are equal."""
        if self.done == done == self.total:
            return  # the final bar has been printed
        self.done = done
        if not self._shown or not self.total:
            return
        import shutil

        columns = shutil.get_terminal_size((80, 24)).columns
        width = max(columns - 30, 1)
        filled = min(width, width * done // self.total)
        bar = ("=" * filled + ">").ljust(width)[:width] if filled < width else "=" * width
        text = f"{done * 100 / self.total:5.1f} % [{bar}] {self._text(done)} / {self._text(self.total)}"
        self._open = done != self.total
        self._stream.write("\r" + text.ljust(columns) + ("" if self._open else "\n"))
        self._stream.flush()

    def shared_with(self, job: JobReporter) -> Callable[[int, int], None]:
        """A callback for (done, total) that updates both the bar and the job that ``dog cluster jobs`` shows."""

        def tell(done: int, total: int) -> None:
            job.total = self.total = total
            job.done = done
            self.set(done)

        return tell

    def end(self) -> None:
        """Ends the bar's line, also if the total was not reached."""
        if self._open:
            self._open = False
            self._stream.write("\n")
            self._stream.flush()

    def _text(self, amount: int) -> str:
        return str(amount) if self._count else format_size(amount)


def minute_text(seconds: float) -> str:
    """A time since 1970 as a local date, with hour and minute."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def table(rows: Sequence[Sequence[str]], sides: str) -> list[str]:
    """Columns as wide as their cells. ``sides`` has ``<`` or ``>`` for each column."""
    texts = [[as_text(cell) for cell in row] for row in rows]
    widths = [max(map(cells, column)) for column in zip(*texts, strict=True)]

    def padded(text: str, side: str, width: int) -> str:
        return f"{text:{side}{width + len(text) - cells(text)}}"

    return ["  ".join(padded(*cell) for cell in zip(row, sides, widths, strict=True)).rstrip() for row in texts]
