"""Names of volumes as people can read them, whatever bytes they are."""

from __future__ import annotations

import unicodedata
from typing import Final

_UNSEEN: Final = {"Cc", "Cs", "Zl", "Zp"}
_TURNING: Final = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")  # bidirectional controls


def shown(name: str) -> str:
    r"""The name with invisible characters and invalid bytes escaped: ``caf\xe9``, ``a\u202eb``.

    Bytes that are not UTF-8 arrive as surrogate escapes, which a page cannot contain.
    """
    return "".join(map(_letter, name)) if any(map(_odd, name)) else name


def _odd(letter: str) -> bool:
    return letter in _TURNING or unicodedata.category(letter) in _UNSEEN


def _letter(letter: str) -> str:
    if not _odd(letter):
        return letter
    code = ord(letter)
    if 0xDC80 <= code <= 0xDCFF:
        return f"\\x{code - 0xDC00:02x}"
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def typed_as(typed: str, name: str) -> bool:
    """Whether the user has typed that name, as it is or as it is shown. Surrounding blanks are ignored."""

    def plain(text: str) -> str:
        return unicodedata.normalize("NFC", text.strip())

    return bool(typed.strip()) and plain(typed) in (plain(name), plain(shown(name)))
