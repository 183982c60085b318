"""Parses the options of a plugin: ``[WORD,...][,KEY[=VALUE]...]``.

Blanks around commas and ``=`` are ignored, as are empty parts and the letter case of keys. If a key is repeated, the
last value counts. A part is a key only if it looks like one, so a path or a URL may contain ``=``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from sheepdog.errors import ConfigError

_KEY = re.compile(r"[A-Za-z_][\w-]*")
_NUMBER = re.compile(r"\+?[0-9][0-9_]{0,18}(?<!_)")
_PORT_MAX = 0xFFFF


class OptionPart(NamedTuple):
    """The text between two commas.

    :param key: in lower case; empty if the part cannot be a key, such as an address.
    :param value: ``None`` if there is no ``=`` behind the key.
    """

    text: str
    key: str
    value: str | None


def split_options(text: str) -> list[OptionPart]:
    """Splits options into their parts, without checking them."""
    parts = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        is_key = _KEY.fullmatch(key) is not None
        parts.append(OptionPart(part, key.lower() if is_key else "", value if equals and is_key else None))
    return parts


def names_socket(text: str) -> bool:
    """Whether the options of a front end begin with ``unix:PATH``."""
    return any(part.text.startswith("unix:") for part in split_options(text)[:1])


class PluginOptions:
    """The options of one plugin, checked against the keys that it knows."""

    def __init__(
        self,
        plugin: str,
        text: str,
        usage: str,
        *,
        keys: Collection[str] = (),
        flags: Collection[str] = (),
        words_max: int | None = 1,
        empty_values: bool = False,
    ) -> None:
        """Parses and checks the options.

        :param plugin: its name, for messages.
        :param usage: tells the operator what to write instead, such as ``use PORT, then any of queues=N``.
        :param keys: the keys that take a value.
        :param flags: the keys that take no value.
        :param words_max: how many words, such as addresses, may precede the keys; ``None`` for any number.
        :param empty_values: whether ``KEY=`` is valid.
        :raises ConfigError: a part is none of these.
        """
        self._plugin = plugin
        self._usage = usage
        self._values: dict[str, list[str]] = {}
        self.words: list[str] = []
        """The parts before the first key."""
        for part in split_options(text):
            if part.value is None and part.key in flags:
                self._values.setdefault(part.key, []).append("")
            elif part.key in keys and (part.value or (part.value is not None and empty_values)):
                self._values.setdefault(part.key, []).append(part.value)
            elif part.value is None and not self._values and (words_max is None or len(self.words) < words_max):
                self.words.append(part.text)
            elif part.key in keys:
                raise self.misuse(f"{part.key} needs a value")
            elif part.key in flags:
                raise self.misuse(f"{part.key} takes no value")
            elif part.value is None and words_max is None:
                raise self.misuse(f"{part.text!r} must come before the options")
            else:
                name = part.text if part.value is None else part.key  # a value may be a secret
                raise ConfigError(f"unknown {plugin} option {name!r}; {usage}")

    def __contains__(self, key: str) -> bool:
        return key in self._values

    @property
    def word(self) -> str:
        """The first word; empty if there is none."""
        return self.words[0] if self.words else ""

    def get(self, key: str) -> str | None:
        """The last value of the key; ``None`` if it is not given."""
        return self._values[key][-1] if key in self._values else None

    def values(self, key: str) -> Sequence[str]:
        """All values of a key that may be repeated."""
        return self._values.get(key, ())

    def number(self, key: str, default: int, least: int, most: int, unit: str = "a number") -> int:
        """The value as an integer.

        :param unit: for the message, such as ``milliseconds``.
        :raises ConfigError: it is not an integer, or is out of range.
        """
        text = self.get(key)
        if text is None:
            return default
        if not (_NUMBER.fullmatch(text) and least <= (number := int(text.replace("_", ""))) <= most):
            raise ConfigError(f"invalid {self._plugin} {key} {text!r}: expected {unit} from {least} to {most}")
        return number

    def choice(self, key: str, default: str, choices: Sequence[str]) -> str:
        """The value in lower case.

        :raises ConfigError: it is none of the choices.
        """
        text = self.get(key)
        if text is not None and text.lower() not in choices:
            raise ConfigError(f"invalid {self._plugin} {key} {text!r}: expected {' or '.join(choices)}")
        return default if text is None else text.lower()

    def address(self, default_host: str = "") -> str:
        """The first word as ``HOST:PORT``, where the operator may omit the host.

        :param default_host: empty stands for all interfaces. With another one, ``:PORT`` is refused as ambiguous.
        :raises ConfigError: it is not such an address.
        """
        host, colon, port = self.word.rpartition(":")
        valid_port = port.isascii() and port.isdecimal() and len(port) < 20 and int(port) <= _PORT_MAX
        if not valid_port or "/" in host or host == "unix":
            raise self.misuse(f"{self.word!r} is not an address")
        if colon and not host and default_host:
            raise self.error(
                f"{self.word!r} names no host: use {port} for loopback only, 0.0.0.0:{port} for all interfaces"
            )
        if ":" in host and not (host.startswith("[") and host.endswith("]")):
            raise self.error(f"{self.word!r}: an IPv6 address is written [address]:port")
        return f"{host or default_host}:{port}"

    def error(self, cause: str) -> ConfigError:
        """An error that names the plugin."""
        return ConfigError(f"{self._plugin}: {cause}")

    def misuse(self, cause: str) -> ConfigError:
        """As ``error``, followed by the usage."""
        return self.error(f"{cause}; {self._usage}")
