"""What the cluster records about a deleted volume that can still be restored (docs/trash.md)."""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass

from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model.plural import plural
from sheepdog.model.rates import parse_seconds
from sheepdog.model.stable_ids import is_id

NAME_PREFIX = b".trash-"
RETENTION_MAX_S = 365 * 86400


@dataclass(frozen=True, slots=True)
class Trashed:
    """A volume in the trash."""

    id: str
    """The id that the volume had, and has again after a restore."""
    name: str
    """The name that it had. Several volumes in the trash can have the same one."""
    size_bytes: int
    deleted: int
    """When it was deleted, in seconds since 1970."""
    expires: int
    """When the cluster purges it."""
    vid: int

    def pack(self) -> str:
        """Returns the text of the setting."""
        return json.dumps(asdict(self))

    @classmethod
    def unpack(cls, text: str | None) -> Trashed | None:
        """Parses the text of a setting. Fields of later releases are ignored, and an invalid text gives ``None``."""
        try:
            fields = json.loads(text or "")
            numbers = (int(fields[key]) for key in ("size_bytes", "deleted", "expires", "vid"))
            return cls(str(fields["id"]), str(fields["name"]), *numbers)
        except (ValueError, KeyError, TypeError, OverflowError):
            return None


def stored_name(identity: str) -> bytes:
    """The name of the snapshot that holds the data of a volume in the trash."""
    return NAME_PREFIX + identity.encode()


def setting_key(identity: str, subject: str) -> bytes:
    """The name under which a setting of a volume in the trash is kept."""
    return f"{identity}/{subject}".encode()


def identity_in(name: bytes) -> bytes:
    """Reverses ``stored_name``; empty for a name of another form."""
    rest = name[len(NAME_PREFIX) :]
    return rest if name.startswith(NAME_PREFIX) and is_id(rest.decode("latin-1")) else b""


def check_not_reserved(name: bytes) -> None:
    """:raises InvalidParameters: the trash may need that name."""
    if identity_in(name):
        raise InvalidParameters(f"names of the form {NAME_PREFIX.decode()}ID belong to the trash; choose another")


def retention_of(text: str | None) -> int:
    """The seconds that the setting states; 0 if the trash is off."""
    return int(text) if text and text.isascii() and text.isdecimal() else 0


def parse_retention(text: str) -> int:
    """The seconds of a retention time such as ``7d``; 0 for ``off``.

    :raises ConfigError: it is invalid. That includes a number without a unit, because it could mean days as well as
        seconds.
    """
    word = text.strip().lower()
    if word in ("off", "none", "no", "0"):
        return 0
    seconds = parse_seconds(word) if word[-1:].isalpha() else None
    if seconds is None or seconds > RETENTION_MAX_S:
        raise ConfigError(f"invalid retention time '{text}': use a time such as 90m, 12h or 7d, up to 365d, or off")
    return math.ceil(seconds)


def retention_text(seconds: int) -> str:
    """The time in the largest unit that divides it."""
    units = ((86400, "day"), (3600, "hour"), (60, "minute"), (1, "second"))
    return next(plural(seconds // size, unit) for size, unit in units if seconds % size == 0)
