"""``sheep update-service``: brings the systemd unit of an earlier release up to date."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from sheepdog.errors import ConfigError
from sheepdog_cli.places import config_path
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.service import Systemd


def update_service(given: Given, rest: Sequence[str]) -> None:
    """:raises ConfigError: there is no such configuration, or the unit cannot be changed."""
    if rest:
        raise ConfigError(f"unexpected argument {rest[0]!r}; name a configuration with --config")
    config = os.path.abspath(given.values.get("config") or config_path())
    if not os.path.exists(config):
        raise ConfigError(f"there is no {config}; name the configuration of the service with --config")
    systemd = Systemd.of(config)
    if systemd.update(config):
        sys.stdout.write(f"Updated {systemd.unit_path}. To finish: {systemd.words} restart {systemd.name}\n")
    elif os.path.exists(systemd.unit_path):
        sys.stdout.write(f"{systemd.unit_path} needs no change.\n")
    else:
        sys.stdout.write(f"There is no {systemd.unit_path}, so nothing was changed.\n")
