"""Parses the options after ``-o``: our own, those of the kernel, and those that only /etc/fstab needs."""

from __future__ import annotations

import difflib
import grp
import os
import pwd
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from sheepdog.api import ConfigError, split_options

PATIENCE_S = 60.0

# Options of the kernel or libfuse, which are passed on unchanged.
_HANDED_ON = ("allow_other", "allow_root", "auto_unmount", "dev", "nodev", "suid", "nosuid", "exec", "noexec", "atime",
              "noatime", "relatime", "norelatime", "diratime", "nodiratime", "strictatime", "sync", "async", "dirsync",
              "nosymfollow")  # fmt: skip
# Options for mount(8) and systemd, which are ignored here.
_FSTAB = ("defaults", "auto", "noauto", "nofail", "_netdev", "user", "nouser", "users", "owner", "group", "silent",
          "loud", "rw")  # fmt: skip
_OWN = ("ro", "uid", "gid", "umask", "timeout", "pagecache", "debug")


@dataclass(frozen=True, slots=True)
class Options:
    """How to mount.

    :param uid: the owner of all files; ``gid`` is their group.
    :param umask: removed from the permissions of volumes.
    :param timeout_s: how long a request waits for a sheep to answer.
    :param page_cache: the kernel may cache volume data.
    :param handed_on: for libfuse.
    """

    read_only: bool = False
    uid: int = field(default_factory=os.getuid)
    gid: int = field(default_factory=os.getgid)
    umask: int = 0o077
    timeout_s: float = PATIENCE_S
    page_cache: bool = False
    debug: bool = False
    handed_on: tuple[str, ...] = ()


def parse(text: str) -> Options:
    """The options, separated by commas.

    :raises ConfigError: an option is unknown, or its value is invalid.
    """
    chosen: dict[str, Any] = {}  # Any: each attribute has its own type
    handed_on: list[str] = []
    for part in split_options(text):
        name, equals, value = part.key or part.text, part.value is not None, part.value or ""
        if name in _FSTAB or name.startswith(("x-", "comment", "=")):
            continue
        if name in _HANDED_ON and not equals:
            handed_on.append(name)
        elif name in ("ro", "pagecache", "debug") and not equals:
            chosen[_FLAGS[name]] = True
        elif name in _VALUES and equals:
            attribute, read = _VALUES[name]
            try:
                chosen[attribute] = read(value)
            except ValueError, KeyError:
                raise ConfigError(f"mount option {name!r} cannot be {value!r}") from None
        elif name in _VALUES:
            raise ConfigError(f"mount option {name!r} needs a value: {name}=...")
        elif equals and name in (*_HANDED_ON, *_OWN):
            raise ConfigError(f"mount option {name!r} takes no value")
        else:
            near = difflib.get_close_matches(name, (*_HANDED_ON, *_OWN, *_FSTAB), n=1)
            hint = f"; did you mean {near[0]!r}?" if near else ""
            raise ConfigError(f"there is no mount option {name!r}{hint}")
    return Options(handed_on=tuple(handed_on), **chosen)


def _user(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() else pwd.getpwnam(text).pw_uid


def _group(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() else grp.getgrnam(text).gr_gid


def _umask(text: str) -> int:
    mask = int(text, 8)
    if not 0 <= mask <= 0o777:
        raise ValueError(text)
    return mask


def _seconds(text: str) -> float:
    seconds = float(text.removesuffix("s"))
    if not 0 < seconds < 1e9:
        raise ValueError(text)
    return seconds


_FLAGS = {"ro": "read_only", "pagecache": "page_cache", "debug": "debug"}
_VALUES: dict[str, tuple[str, Callable[[str], float]]] = {
    "uid": ("uid", _user),
    "gid": ("gid", _group),
    "umask": ("umask", _umask),
    "timeout": ("timeout_s", _seconds),
}
