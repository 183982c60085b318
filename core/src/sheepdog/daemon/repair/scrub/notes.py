"""Keeps the progress of the scrub in ``scrub.state`` of the base directory. The original ignores the file."""

from __future__ import annotations

import json
import logging
import os
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from sheepdog.toolkit.directories import replacing
from sheepdog.toolkit.reserve import Reserve

logger = logging.getLogger(__name__)

STATE_FILE = "scrub.state"


@dataclass(slots=True)
class ScrubState:
    """The state of the running pass, or else of the last one. Times are seconds since 1970, and 0 means never.

    :param ctime: of the cluster that this state belongs to.
    :param cursor: the last shard that was verified, or (0, 0) before the first. A stopped pass keeps it.
    :param unrepairable: (oid, shard index or -1, reason) of such shards, whether a pass or a read has found them.
    :param corrupt: the same for the shards that await their repair.
    """

    ctime: int = 0
    started: float = 0.0
    finished: float = 0.0
    cursor: list[int] = field(default_factory=lambda: [0, 0])
    objects: int = 0
    bytes: int = 0
    found: int = 0
    repaired: int = 0
    unrepairable: list[list[Any]] = field(default_factory=list)  # Any: two numbers and a text
    corrupt: list[list[Any]] = field(default_factory=list)  # Any: as above

    def checked(self) -> ScrubState:
        """:raises ValueError: it was read from a damaged file."""
        oid, index = self.cursor
        for key in ((oid, index, ""), *self.unrepairable, *self.corrupt):
            match key:
                case [int(oid), int(index), str()] if 0 <= oid < 1 << 64 and -1 <= index < 128:
                    pass
                case _:
                    raise ValueError("not a shard")
        if not all(0 <= number < 1 << 40 for number in (self.started, self.finished)):
            raise ValueError("not a time")
        return self

    @property
    def unfinished(self) -> bool:
        return self.started > self.finished


class ScrubNotes:
    """Keeps the state across restarts, or in memory only if there is no base directory."""

    def __init__(self, base: str | None = None) -> None:
        self._path = os.path.join(base, STATE_FILE) if base is not None else None
        self.state = ScrubState()
        if self._path is not None:
            try:
                with open(self._path, encoding="ascii") as file:
                    found = json.load(file)
                known = {item.name: found[item.name] for item in fields(ScrubState) if item.name in found}
                blank = asdict(self.state)
                if all(type(value) is type(blank[name]) for name, value in known.items()):
                    self.state = ScrubState(**known).checked()
            except (OSError, ValueError, TypeError, RecursionError):
                pass  # the file is absent or damaged, so the next pass starts from the beginning

    def save(self) -> None:
        """Writes the file, and logs a failure. May block."""
        if self._path is None:
            return
        path = self._path

        def write() -> None:
            with replacing(path, 0o666, flush=False) as file:
                file.write(json.dumps(asdict(self.state)).encode())

        try:
            Reserve(os.path.dirname(path)).use(write)
        except OSError as error:
            logger.warning("cannot write %s: %s", self._path, error.strerror)
