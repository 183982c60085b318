"""Rewrites the systemd unit of a mapping from release 1.5, which names the mapper by a former path, and runs it."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.client.api import write_text
from sheepdog.errors import ConfigError
from sheepdog_map import process
from sheepdog_map.launchers import MAPPER, Systemd
from sheepdog_map.records import Records

FORMER_MAPPER = "sheepdog.client.mapping.process"


def migrate(services: Systemd, name: str) -> None:
    """What the operator has edited stays. If the unit cannot be written, the next start tries again."""
    for path in services.unit_paths(name):
        with suppress(OSError, ConfigError), open(path, encoding="utf-8") as file:
            if FORMER_MAPPER in (text := file.read()):
                write_text(path, text.replace(FORMER_MAPPER, MAPPER))
                services.run(["systemctl", "--no-block", "daemon-reload"])


def main(words: Sequence[str]) -> int:
    """As ``process.main``."""
    if words:
        migrate(Systemd(Records()), words[0])
    return process.main(words)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
