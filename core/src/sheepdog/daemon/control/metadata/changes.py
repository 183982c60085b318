"""Changes of settings as broadcasts and management commands carry them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.model.setting_texts import check_requested
from sheepdog.model.settings import CHANGE_BYTES_MAX, Change, change_bytes


def as_list(value: Any) -> list[Any]:  # Any: what CBOR carries, as in what follows
    """:raises ProtocolError: it is not a list."""
    if not isinstance(value, list):
        raise ProtocolError("a list of settings is missing")
    return value


def unpack_changes(value: Any) -> list[Change]:
    """Changes as lists of their fields.

    :raises ProtocolError: these are none.
    """
    found = []
    for one in as_list(value):
        match one:
            case [str(subject), bytes(name), str() | None as text, int() | None as version]:
                found.append(Change(subject, name, text, version))
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid change of a setting")
    return found


def requested_changes(value: Sequence[Any]) -> list[Change]:
    """As ``unpack_changes``, for the changes in a management command.

    :raises InvalidParameters: there are too many, or one is not for a client to make.
    """
    changes = unpack_changes(list(value[: 2 * CHANGE_BYTES_MAX // 32 + 1]))  # each takes at least 32 bytes
    if sum(map(change_bytes, changes)) > 2 * CHANGE_BYTES_MAX:  # what one broadcast can carry
        raise InvalidParameters(f"one change of settings is limited to {CHANGE_BYTES_MAX} bytes")
    for change in changes:
        check_requested(change)
    return changes
