"""The secrets that encrypt Raft connections: one to send with, and during a rotation others that are accepted.

Every message is authenticated on its own, so a change applies to open connections at once. The secret in use is the
first line of the password file. The others are the lines of a file beside it, whose name ends in ``.other``.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any

from sheepdog.api import ConfigError, path_exists, read_secret, write_text

OTHER = ".other"


@lru_cache(maxsize=16)
def _fernet(secret: str) -> Any:  # Any: the library is not typed
    """Derived once: it takes 100,000 rounds of PBKDF2."""
    from sheepdog_cluster_raft.library import getEncryptor  # late: wrong options are reported without the library

    return getEncryptor(secret)


class Keyring:
    """What the library uses as its encryptor. It may be used from any thread."""

    def __init__(self, secret: str, path: str | None = None) -> None:
        """
        :param path: of the password file, if the secret came from one.
        :raises ConfigError: the other secrets cannot be read.
        """
        self._path = path
        self._secrets = (secret, *self._other())

    def _other(self) -> tuple[str, ...]:
        try:
            if self._path is None or not path_exists(self._path + OTHER):
                return ()
            with open(self._path + OTHER, encoding="utf-8") as file:
                return tuple(filter(None, file.read().split("\n")))
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot read the raft password file {self._path}{OTHER}: {error}") from error

    # ---- for the library

    def encrypt_at_time(self, data: bytes, time_s: int) -> bytes:
        return bytes(_fernet(self._secrets[0]).encrypt_at_time(data, time_s))

    def extract_timestamp(self, token: bytes) -> int:
        return self._with_any(lambda fernet: int(fernet.extract_timestamp(token)))

    def decrypt(self, token: bytes) -> bytes:
        return self._with_any(lambda fernet: bytes(fernet.decrypt(token)))

    def _with_any[T](self, use: Callable[[Any], T]) -> T:  # Any: as above
        from cryptography.fernet import InvalidToken

        for secret in self._secrets:
            with suppress(InvalidToken):
                return use(_fernet(secret))
        raise InvalidToken

    # ---- rotation

    def rotate(self, step: str, secret: str) -> None:
        """See ``ClusterDriver.rotate_secret``. The files decide, because the sheep of one host share them."""
        path = self._path
        if path is None:
            raise ConfigError("the raft secret was not read from a file")
        current = read_secret(path, "raft password file")
        if step == "retire":
            if current != secret:
                raise ConfigError("the new raft secret is not in use yet")
            try:
                with suppress(FileNotFoundError):
                    os.unlink(path + OTHER)
            except OSError as error:
                raise ConfigError(f"cannot remove {path}{OTHER}: {error.strerror}") from error
        elif current != secret:
            # Both secrets are stored first, so after a crash at any point the sheep accepts either from a member.
            accepted = dict.fromkeys((secret, current, *self._other()))
            write_text(path + OTHER, "".join(f"{one}\n" for one in accepted), mode=0o600)
            if step == "use":
                write_text(path, f"{secret}\n", mode=0o600)
                current = secret
        secrets = tuple(dict.fromkeys((current, *self._other())))
        for one in secrets:
            _fernet(one)  # derives the key here, so that the server's thread is not delayed
        self._secrets = secrets
