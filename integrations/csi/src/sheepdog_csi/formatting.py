"""Decides whether a volume gets a new file system.

The absence of a signature proves nothing: the volume may hold raw data, or a file system with a damaged superblock. So
a volume is formatted only if the cluster stores no data for it. An interrupted mkfs leaves data too. A label marks the
volume while mkfs runs, which lets the next attempt, on any node, discard those remains.
"""

from __future__ import annotations

import logging

from grpc import StatusCode

from sheepdog.client.management import Volume
from sheepdog_csi import file_systems
from sheepdog_csi.access import FILE_SYSTEMS, Access
from sheepdog_csi.calls import Refusal
from sheepdog_csi.local_sheep import LocalSheep
from sheepdog_csi.mounts import run

logger = logging.getLogger(__name__)

FORMATTING_LABEL = "csi-formatting"
"""Its value is the volume's vid, so that a rollback to other content makes it void."""


def ensure_file_system(sheep: LocalSheep, volume: Volume, device: str, access: Access) -> str:
    """Returns the type of the volume's file system, which is new if the volume was blank.

    :raises Refusal: the volume has other content, or is blank and read-only.
    """
    found = file_systems.content_of(device)
    if not found:
        found = access.file_system or FILE_SYSTEMS[0]
        _format(sheep, volume, device, found, access)
    elif found not in FILE_SYSTEMS or access.file_system not in ("", found):
        raise _refusal(f"the volume contains {found}, and not {access.file_system or ' or '.join(FILE_SYSTEMS)}")
    else:
        end_formatting(sheep, volume)
    return found


def end_formatting(sheep: LocalSheep, volume: Volume) -> None:
    """Removes the label of an interrupted attempt. This must precede each use of the volume."""
    if FORMATTING_LABEL in volume.labels:
        sheep.cluster.set_labels(volume, remove=[FORMATTING_LABEL])


def _format(sheep: LocalSheep, volume: Volume, device: str, file_system: str, access: Access) -> None:
    if access.read_only:
        raise _refusal("the volume has no file system, and read-only access cannot make one")
    if volume.labels.get(FORMATTING_LABEL) == str(volume.vid):
        logger.info("discarding the unfinished file system on %s", device)
        run("blkdiscard", "--force", device)
    if not sheep.is_blank(volume.name):
        raise _refusal(
            "the volume has data but no recognisable file system, so it is not formatted; repair it, or use it "
            "with volumeMode: Block"
        )
    logger.info("making %s on %s", file_system, device)
    if sheep.cluster.get_volume(volume).name != volume.name:  # the answer above was about another volume
        raise Refusal(StatusCode.ABORTED, f"{volume.name} was renamed while it was being staged")
    sheep.cluster.set_labels(volume, {FORMATTING_LABEL: str(volume.vid)})
    file_systems.make(device, file_system)
    sheep.cluster.set_labels(volume, remove=[FORMATTING_LABEL])


def _refusal(message: str) -> Refusal:
    return Refusal(StatusCode.FAILED_PRECONDITION, message)
