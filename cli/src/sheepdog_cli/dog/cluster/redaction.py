"""Removes secrets from the texts of a bug report.

The report copies no file that holds keys, and a sheep logs no secret on purpose. This module is for the secrets that an
operator has written into the configuration, and for those that have reached a log or an error message by accident.
"""

from __future__ import annotations

import re
from typing import Any

MARK = "[removed]"
KNOWN_CHARACTERS_MIN = 4  # a shorter value would match everywhere; it is still removed next to its name

_NAME = r"[\w-]*(?:auth|credential|header|key|passphrase|passwd|password|secret|token)[\w-]*"
_IN_OPTIONS = re.compile(rf"(?<![\w-])({_NAME})\s*=\s*([^,]+)", re.IGNORECASE)
_IN_TEXT = re.compile(rf"(?<![\w-])({_NAME})=([^,\s\"]+)", re.IGNORECASE)
_COMMAND = re.compile(r"\b(command):(.+)", re.DOTALL)  # the arguments of a program that prints passphrases
_SHAPES = re.compile(
    r"sheep1_[\w-]+"  # a join token
    r"|sdt_\S+_[0-9a-f]{64}"  # a token of the REST API
    r"|DHHC-1:[\w:+/=]+"  # an NVMe secret
    r"|-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    r"|(?<=://)[^/\s@]+(?=@)"  # the user and password of a URL
    r"|(?<=Bearer )[\w.~+/=-]+",
    re.DOTALL,
)


def _is_secret(name: str, value: str) -> bool:
    """Whether the value of an option is a secret, and not the name of a file that holds one."""
    name = name.lower()
    if not re.fullmatch(_NAME, name) or name.endswith("-file"):
        return False
    return not (name in ("key", "tls-key", "volume-keys") and value.startswith(("/", "./", "../")))


class Redactor:
    """Removes secrets by their names and patterns. A secret found in the configuration is removed from every text."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def settings(self, value: Any, name: str = "") -> Any:  # Any: whatever a TOML file can hold
        """A copy of the configuration without secrets. Call this before ``text``."""
        if isinstance(value, dict):
            inherited = name if _is_secret(name, "") else ""
            return {key: self.settings(one, inherited or key) for key, one in value.items()}
        if isinstance(value, list):
            return [self.settings(one, name) for one in value]
        if _is_secret(name, str(value)) and not str(value).startswith("command:"):
            return self._remember(str(value))
        if not isinstance(value, str):
            return value
        value = _COMMAND.sub(lambda found: f"command:{self._remember(found[2])}", value)
        return _IN_OPTIONS.sub(
            lambda found: f"{found[1]}={self._remember(found[2])}" if _is_secret(*found.groups()) else found[0], value
        )

    def text(self, text: str) -> str:
        """The text with a mark in place of each secret."""
        for secret in sorted(self._known, key=len, reverse=True):
            text = text.replace(secret, MARK)
        text = _SHAPES.sub(MARK, text)
        return _IN_TEXT.sub(lambda found: f"{found[1]}={MARK}" if _is_secret(*found.groups()) else found[0], text)

    def _remember(self, secret: str) -> str:
        parts = (secret.strip(), secret.partition(":")[2].strip())  # the second is the password of USER:PASSWORD
        self._known.update(part for part in parts if len(part) >= KNOWN_CHARACTERS_MIN)
        return MARK
