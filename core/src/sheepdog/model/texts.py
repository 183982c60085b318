"""Refuses text that cannot be stored or sent: a lone UTF-16 surrogate, which JSON and Python both allow."""

from __future__ import annotations

from collections.abc import Mapping

from sheepdog.errors import InvalidParameters


def check_texts(value: object) -> None:
    """Checks that every string in the value, its lists and its maps can be encoded as UTF-8.

    :raises InvalidParameters: one cannot. The message does not quote it, because it may be secret.
    """
    rest = [value]
    while rest:
        one = rest.pop()
        if isinstance(one, Mapping):
            rest += [*one, *one.values()]
        elif isinstance(one, list | tuple):
            rest += one
        elif isinstance(one, str) and not one.isascii():
            try:
                one.encode()
            except UnicodeEncodeError:
                raise InvalidParameters("a text is not valid Unicode; send it as UTF-8") from None
