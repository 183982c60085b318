"""Options and arguments that several volume commands share, as annotations for their parameters."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Option

from sheepdog.model.policy import CopyPolicy
from sheepdog_cli.dog.suggestions import one_of, snapshot_tags, volume_names
from sheepdog_cli.dog.values import (
    Selector,
    count_parser,
    parse_class,
    parse_copies,
    parse_index,
    parse_oid_option,
    parse_shift,
    parse_snapshot,
)

_VOLUME = Argument(metavar="<vdiname>", autocompletion=volume_names)
_ANY_VOLUME = Argument(metavar="[vdiname]", autocompletion=volume_names)
_SNAPSHOT = Option(
    "-s", "--snapshot", parser=parse_snapshot, autocompletion=snapshot_tags, help="snapshot, by id or tag"
)

SHIFTS = one_of(range(20, 32))

VolumeName = Annotated[str, _VOLUME]
VolumeNames = Annotated[list[str] | None, _VOLUME]
OptionalName = Annotated[str | None, _ANY_VOLUME]
OptionalNames = Annotated[list[str] | None, _ANY_VOLUME]

Snapshot = Annotated[Selector, _SNAPSHOT]
BaseSnapshot = Annotated[
    Selector,
    Option(
        "-F",
        "--from",
        metavar="snapshot",
        parser=parse_snapshot,
        autocompletion=snapshot_tags,
        help="the snapshot to compare with",
    ),
]
Labels = Annotated[
    list[str] | None,
    Option("--label", metavar="key[=value]", help="select the volumes with this label; may be repeated"),
]
ForceOpen = Annotated[
    bool, Option("-f", "--force", help="do not prompt, and proceed even if a client has the volume open")
]
DryRun = Annotated[bool, Option("--dry-run", help="report problems without repairing them")]
Index = Annotated[int | None, Option("-i", "--index", parser=parse_index, help="index of a data object")]
Oid = Annotated[int | None, Option("-o", "--oid", parser=parse_oid_option, help="object id, in hex")]
DeleteKey = Annotated[bool, Option("-d", "--delete", help="delete the key")]

# ---- new volumes

Prealloc = Annotated[bool, Option("-P", "--prealloc", help="preallocate all objects")]
Copies = Annotated[
    CopyPolicy | None,
    Option("-c", "--copies", parser=parse_copies, help="redundancy: N replicas, or D:P data and parity shards"),
]
Shift = Annotated[
    int | None,
    Option(
        "-z",
        "--block_size_shift",
        metavar="shift",
        parser=parse_shift,
        autocompletion=SHIFTS,
        help="log2 of the object size, 20 to 31",
    ),
]
RedundancyPlugin = Annotated[
    str | None, Option("--redundancy", metavar="name", help="erasure code plugin to use, if several are installed")
]
DiskClass = Annotated[
    str | None,
    Option("--class", metavar="class", parser=parse_class, help="keep the data on disks of this class, or on 'any'"),
]
Encrypted = Annotated[bool, Option("--encrypted", help="encrypt the volume")]
NewLabels = Annotated[
    list[str] | None, Option("--label", metavar="key[=value]", help="add this label to the volume; may be repeated")
]

# ---- the pace at which space is reclaimed

Batch = Annotated[
    int | None,
    Option(
        "-B",
        "--nr-batched-reclamation",
        metavar="number",
        parser=count_parser("number of batched reclamation"),
        help="entries of the block map to reclaim per request",
    ),
]
Interval = Annotated[
    int,
    Option(
        "-I",
        "--reclamation-interval",
        metavar="seconds",
        parser=count_parser("interval of batched reclamation"),
        help="pause between reclaim requests, in seconds",
    ),
]
