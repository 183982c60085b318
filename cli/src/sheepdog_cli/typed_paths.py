"""Makes the paths that a user types absolute, before they go to a node, which has another working directory."""

from __future__ import annotations

import os
import re
import shlex
from itertools import pairwise

_EXPLICIT = ("./", "../", "~/")
_OF_FILES = ("-file", "-certificate")  # how the names of such options of dog end
_IN_OPTIONS = re.compile(
    r"(?P<key>(?:^|[:,])\s*(?:(?:tls-)?(?:cert|key|ca)|renew|dir|[\w-]+-file)\s*=\s*|(?:^|,)unix:|^local:)"
    r"(?P<path>[^,=/@\s][^,=]*)(?=,|$)"
    r"|(?P<other>^|[=:,])(?P<explicit>(?:\.\.?|~)/[^,]*)",
    re.IGNORECASE,
)


def absolute(path: str) -> str:
    """The absolute form of a path. It keeps symbolic links, except before ``..``, which the kernel applies to them."""
    path = os.path.expanduser(path)
    before, dots, after = f"/{path}/".rpartition("/../")
    return os.path.abspath(os.path.join(os.path.realpath(f"{before}/.."[1:]), after) if dots else path)


def in_options(text: str, base: str) -> str:
    """The options of a plugin with absolute paths: those of the usual keys, and all that begin with ``./`` or the like.

    :param base: the node's base directory. A file that exists only there stays in use, as in earlier releases.
    """

    def replace(found: re.Match[str]) -> str:
        path = found["path"] or found["explicit"]
        if (os.path.lexists(os.path.join(base, path)) and not os.path.lexists(path)) or "," in absolute(path):
            return found[0]
        return (found["key"] or found["other"]) + absolute(path)

    return _IN_OPTIONS.sub(replace, text)


def in_command(command: str) -> str:
    """A command line of dog with absolute paths. One without relative paths stays as it was typed."""
    try:
        words = shlex.split(command)
    except ValueError:
        return command  # the node reports the syntax error
    changed = list(words)
    for at, word in enumerate(words):
        option, sign, value = word.partition("=") if word.startswith("--") else ("", "", word)
        is_file = (option or words[at - 1]).startswith("--") and (option or words[at - 1]).endswith(_OF_FILES)
        is_repository = at == 2 and words[0] == "backup" and not option and "://" not in word
        if value[:1] not in ("", "-", "/") and (is_file or is_repository or value.startswith(_EXPLICIT)):
            changed[at] = option + sign + absolute(value)
    return command if changed == words else shlex.join(changed)


def changed_repository(command: str) -> str | None:
    """The directory with backups that a valid command line of dog changes, if there is one."""
    words = shlex.split(command)
    if words[:2] not in (["backup", "run"], ["backup", "forget"]):
        return None
    return next((word for last, word in pairwise(words) if word[:1] == "/" and not last.endswith(_OF_FILES)), None)
