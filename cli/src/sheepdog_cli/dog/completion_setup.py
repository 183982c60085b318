"""``dog --install-completion [SHELL]`` and ``dog --show-completion [SHELL]``.

Typer writes the files. Left alone it serves the shell that it is called from, and takes no notice of one that is named.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from sheepdog_cli.dog.session import EXIT_SYSTEM, EXIT_USAGE

SHELLS = ("bash", "fish", "zsh")

# With this in the environment Typer's two options take the name of a shell.
_NAMED = "_TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION"


def run(words: Sequence[str]) -> None:
    """The completion is set up, or its script printed; ends the process.

    :param words: the option and, also behind ``=``, the shell; without one it is that which called us.
    """
    option, _, shell = "=".join(words).partition("=")
    if shell:
        if shell not in SHELLS:
            sys.exit(
                _refused(
                    f"completion is not available for '{shell}'; supported shells: {', '.join(SHELLS)}", EXIT_USAGE
                )
            )
        os.environ[_NAMED] = "1"
    from sheepdog_cli.dog.app import application

    try:
        application([option, shell] if shell else [option])
    except OSError as error:
        sys.exit(_refused(f"the completion cannot be installed: {error}", EXIT_SYSTEM))


def _refused(message: str, code: int) -> int:
    sys.stderr.write(f"dog: {message}\n")
    return code
