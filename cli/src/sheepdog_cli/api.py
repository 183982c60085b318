"""Everything that a command plugin may import from ``sheepdog_cli``.

A command plugin adds a first word to ``dog``; docs/reference/plugins.md describes how. The names here follow the
version of the plugin API, as those of ``sheepdog.api`` do. They exist since 1.2, and those about space since 1.3.
"""

from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Force, Json, Raw, Verbose
from sheepdog_cli.dog.output import Progress, confirm, print_json
from sheepdog_cli.dog.passphrases import NewPassphraseFile, PassphraseFile, new_passphrase, passphrase
from sheepdog_cli.dog.retention import Daily, Hourly, Last, Monthly, Weekly, Yearly, retention
from sheepdog_cli.dog.room import NoSpaceCheck, SpaceDryRun, check_room, room_guard
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    EXIT_USAGE,
    Quit,
    Session,
    advise,
    as_text,
    complain,
    fail,
    misuse,
    pad,
)
from sheepdog_cli.dog.vdi.options import Labels, OptionalName, OptionalNames, VolumeName
from sheepdog_cli.dog.vdi.selection import wanted as wanted_labels
from sheepdog_cli.reach import certificate_path, opener

__all__ = [
    "EXIT_EXISTS",
    "EXIT_FAILURE",
    "EXIT_MISSING",
    "EXIT_SYSTEM",
    "EXIT_USAGE",
    "Daily",
    "Force",
    "Hourly",
    "Json",
    "Labels",
    "Last",
    "Monthly",
    "NewPassphraseFile",
    "NoSpaceCheck",
    "OptionalName",
    "OptionalNames",
    "PassphraseFile",
    "Progress",
    "Quit",
    "Raw",
    "Session",
    "SpaceDryRun",
    "Verbose",
    "VolumeName",
    "Weekly",
    "Yearly",
    "advise",
    "as_text",
    "certificate_path",
    "check_room",
    "classic",
    "complain",
    "confirm",
    "fail",
    "misuse",
    "new_passphrase",
    "opener",
    "pad",
    "passphrase",
    "print_json",
    "retention",
    "room_guard",
    "wanted_labels",
]
