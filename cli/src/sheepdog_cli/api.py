"""Everything that a command plugin may import from ``sheepdog_cli``.

A command plugin adds commands to ``dog``; docs/reference/plugins.md describes how. The names here follow the
version of the plugin API, as those of ``sheepdog.api`` do.
"""

from sheepdog.model.policy import redundancy_text as format_redundancy
from sheepdog.model.rates import parse_seconds
from sheepdog_cli.dog.contact import resolve, split_address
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
    name_bytes,
    pad,
)
from sheepdog_cli.dog.suggestions import volume_names
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.local_endpoint import local_endpoint
from sheepdog_cli.dog.vdi.options import Copies, Labels, OptionalName, OptionalNames, Snapshot, VolumeName, VolumeNames
from sheepdog_cli.dog.vdi.selection import chosen as chosen_volumes
from sheepdog_cli.dog.vdi.selection import wanted as wanted_labels
from sheepdog_cli.reach import certificate_path, opener
from sheepdog_cli.service_user import give_to_service
from sheepdog_cli.sizes import format_size, parse_decimal

__all__ = [
    "EXIT_EXISTS",
    "EXIT_FAILURE",
    "EXIT_MISSING",
    "EXIT_SYSTEM",
    "EXIT_USAGE",
    "NO_SELECTOR",
    "Copies",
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
    "Selector",
    "Session",
    "Snapshot",
    "SpaceDryRun",
    "Verbose",
    "VolumeName",
    "VolumeNames",
    "Weekly",
    "Yearly",
    "advise",
    "as_text",
    "certificate_path",
    "check_room",
    "chosen_volumes",
    "classic",
    "complain",
    "confirm",
    "fail",
    "format_redundancy",
    "format_size",
    "give_to_service",
    "local_endpoint",
    "misuse",
    "name_bytes",
    "new_passphrase",
    "opener",
    "pad",
    "parse_decimal",
    "parse_seconds",
    "passphrase",
    "print_json",
    "resolve",
    "retention",
    "room_guard",
    "split_address",
    "volume_names",
    "wanted_labels",
]
