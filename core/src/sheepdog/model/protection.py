"""When a volume was last backed up or mirrored. The cluster keeps this as a setting of the volume."""

from __future__ import annotations

import json
from typing import NamedTuple

from sheepdog.model.settings import BACKED_UP, MIRRORED

KINDS = {"backup": BACKED_UP, "mirror": MIRRORED}
"""The word that people and metrics use -> the subject of the setting."""

WHERE_CHARACTERS_MAX = 200


class LastGood(NamedTuple):
    """The newest state of a volume that is safe elsewhere.

    :param time: when the volume was in that state, in seconds since 1970, by the clock of the program that saved it.
    :param where: for people, such as ``to s3://bucket``.
    """

    time: float
    where: str

    def pack(self) -> str:
        """The text of the setting."""
        return json.dumps({"time": self.time, "where": self.where[:WHERE_CHARACTERS_MAX]})


def unpack_last_good(text: str | None) -> LastGood | None:
    """Parses the text of a setting; ``None`` if there is none, or it is invalid."""
    try:
        fields = json.loads(text or "")
        return LastGood(float(fields["time"]), str(fields["where"]))
    except (ValueError, TypeError, KeyError):
        return None


def format_age(seconds: float) -> str:
    """Such as ``3 h``."""
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"
