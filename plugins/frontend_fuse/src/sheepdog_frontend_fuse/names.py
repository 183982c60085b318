"""File names of volumes and snapshots.

A volume's file has its name. A snapshot's is ``volume@tag``, or ``volume@id`` where the tag would be misread; a number
is an id first and a tag second, as in the names of NBD exports. What no file name can hold is written as ``%`` and two
hexadecimal digits.
"""

from __future__ import annotations

import re

from sheepdog.api import RemoteVolumes as Volumes
from sheepdog.api import TagNotFound, VdiNotFound, VolumeInfo, VolumeSummary

_ESCAPED = re.compile(r"%(2[Ff5]|2[Ee])")


def file_name(name: str) -> str:
    """Escapes a volume name for use as a file name."""
    if name in (".", ".."):
        return name.replace(".", "%2E")
    return _ESCAPED.sub(r"%25\1", name).replace("/", "%2F")


def volume_name(file: str) -> str:
    """The inverse of ``file_name``."""
    return _ESCAPED.sub(lambda found: chr(int(found[1], 16)), file)


def snapshot_file(info: VolumeInfo) -> str:
    """The file name of a snapshot."""
    clear = info.tag and "@" not in info.tag and not info.tag.isdecimal()  # else it reads as an id, or is cut elsewhere
    return file_name(f"{info.name}@{info.tag if clear else info.snap_id}")


def find_snapshot(volumes: Volumes, file: str) -> VolumeSummary:
    """The snapshot with that file name.

    :raises VdiNotFound: there is none.
    :raises TagNotFound: there is none.
    """
    name, at, snapshot = volume_name(file).rpartition("@")
    if not at or not name or not snapshot:
        raise VdiNotFound(f"{file!r} is not a valid snapshot name")
    if snapshot.isascii() and snapshot.isdecimal() and 0 < int(snapshot) < 1 << 32:
        try:
            return volumes.find(name, snapshot=int(snapshot))
        except TagNotFound, VdiNotFound:
            pass  # then it may be a tag
    return volumes.find(name, snapshot=snapshot)
