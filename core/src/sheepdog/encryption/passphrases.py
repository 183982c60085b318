"""Gets the passphrase of a volume from a file, from a directory with a file for each volume, or from a command."""

from __future__ import annotations

import os
import shlex
import subprocess
import unicodedata

from sheepdog.errors import ConfigError
from sheepdog.toolkit.textfiles import read_secret

COMMAND = "command:"
COMMAND_S = 60.0  # it may ask a server, not a person
PLACE = "{}"


class Passphrases:
    """The passphrases of volumes, from the place that an operator named.

    ``FILE`` has one for all volumes. ``DIRECTORY`` has a file for each, by the volume's name. ``command:PROGRAM WORDS``
    prints one: it runs without a shell, and ``{}`` in its words is the name of the volume.
    """

    def __init__(self, place: str) -> None:
        """:raises ConfigError: there is no such place."""
        self._words: list[str] = []
        self._path = place
        if place.startswith(COMMAND):
            try:
                self._words = shlex.split(place.removeprefix(COMMAND))
            except ValueError as error:
                raise ConfigError(f"{place!r} is not a valid command: {error}") from None
            if not self._words:
                raise ConfigError(f"no command follows {COMMAND}")
        elif not os.path.exists(place):
            raise ConfigError(f"{place} does not exist: name a file, a directory, or {COMMAND}PROGRAM")

    def of(self, name: str) -> bytes:
        """The passphrase of that volume. It may take a while.

        :raises ConfigError: there is none; the message says where it was sought.
        """
        if self._words:
            return self._ask(name)
        if not os.path.isdir(self._path):
            return read_passphrase(self._path)
        if any(part in ("", ".", "..") for part in name.split("/")):
            raise ConfigError(f"no file in {self._path} can have the name {name!r}")
        return read_passphrase(os.path.join(self._path, name))

    def knows(self, name: str) -> bool:
        """Whether the volume seems to have a passphrase, judged without reading it or running a command."""
        if self._words or not os.path.isdir(self._path):
            return True
        return ".." not in name.split("/") and os.path.isfile(os.path.join(self._path, name))

    def _ask(self, name: str) -> bytes:
        words = [word.replace(PLACE, name) for word in self._words]
        try:
            done = subprocess.run(
                words, stdin=subprocess.DEVNULL, capture_output=True, timeout=COMMAND_S, check=False, errors="replace"
            )
        except subprocess.TimeoutExpired:
            raise ConfigError(f"{words[0]} did not finish within {COMMAND_S:.0f} s") from None
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot run {words[0]}: {error}") from None
        if done.returncode:
            said = done.stderr.strip().splitlines()
            raise ConfigError(f"{words[0]} exited with code {done.returncode}{': ' + said[-1] if said else ''}")
        return passphrase_bytes(done.stdout.partition("\n")[0].strip(), f"the output of {words[0]}")


def read_passphrase(path: str) -> bytes:
    """The first line of the file, without blanks around it.

    :raises ConfigError: the file cannot be read, is not text, or is empty.
    """
    return passphrase_bytes(read_secret(path, "passphrase file"), f"the first line of {path}")


def passphrase_bytes(text: str, what: str) -> bytes:
    """Normalizes a passphrase to the bytes for the key slots, which are the same on every system.

    :raises ConfigError: it is empty.
    """
    if not text:
        raise ConfigError(f"{what} is empty: a passphrase is required")
    return unicodedata.normalize("NFC", text).encode("utf-8", "surrogateescape")
