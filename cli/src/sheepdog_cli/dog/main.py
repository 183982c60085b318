"""The ``dog`` program: a process that runs one command line, or helps a shell to complete it."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Sequence

from sheepdog_cli.closed_pipe import quiet_on_closed_pipe

COMPLETION_VARIABLE = "_DOG_COMPLETE"


@quiet_on_closed_pipe()
def main() -> None:
    """The console script: ends the process with dog's exit code."""
    # Imports are most of a short command's work, and they make no garbage. Frozen objects are also skipped at exit.
    gc.disable()
    from sheepdog_cli.dog.terminal import protect_terminal

    run = _runner()
    gc.freeze()
    gc.enable()
    setting_up = len(sys.argv) > 1 and sys.argv[1].startswith(("--install-completion", "--show-completion"))
    if setting_up or COMPLETION_VARIABLE in os.environ:
        from sheepdog_cli.dog import completion

        sys.exit(completion.set_up(sys.argv[1:]) if setting_up else completion.complete())
    for stream in (sys.stdout, sys.stderr):
        # Names are bytes, and those that are not valid text must be printed unchanged.
        stream.reconfigure(errors="surrogateescape")  # type: ignore[union-attr]  # text streams of a process have it
    protect_terminal()
    try:
        code = run(sys.argv)
        sys.stdout.flush()  # it can wait for a slow reader, and be interrupted
    except KeyboardInterrupt:
        code = 130
    sys.exit(code)


def _runner() -> Callable[[Sequence[str]], int]:
    """Imports what the command line needs. The plain request for the overview needs no command, unless it is logged."""
    plain = not {"SHEEPDOG_DOG_LOG", COMPLETION_VARIABLE} & os.environ.keys()
    if plain and sys.argv[1:] in ([], ["help"], ["--help"], ["-h"]):
        return _print_overview
    from sheepdog_cli.dog.classic import run

    return run


def _print_overview(_: Sequence[str]) -> int:
    from sheepdog_cli.dog.overview import overview

    sys.stdout.write(overview())
    return 0
