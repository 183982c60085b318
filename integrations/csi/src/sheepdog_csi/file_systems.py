"""Recognises, makes, checks, mounts and grows ext4 and XFS. The caller decides whether a device may be formatted."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from sheepdog_csi.mounts import Mount, run

_BLKID_FOUND_NOTHING = 2  # also if it cannot read the device
_E2FSCK_CLEAN_OR_REPAIRED = (0, 1, 2, 3)
_XFS_IN_PROGRESS = 126  # the offset of the superblock's flag that mkfs.xfs clears last

# No option forces anything. The device is blank, so it needs neither a discard nor zeros.
_MAKE = {
    "ext4": ("mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-E", "nodiscard,assume_storage_prezeroed=1"),
    "xfs": ("mkfs.xfs", "-q", "-K", "-s", "size=4096"),
}
# A clone has the UUID of its source, which XFS would refuse. A read-only device cannot replay a journal.
_OPTIONS = {"ext4": (), "xfs": ("nouuid",)}
_READ_ONLY_OPTIONS = ("ro", "norecovery")


def content_of(device: str) -> str:
    """The type of the file system or other content; empty if there is no signature, or only an unfinished XFS.

    :raises OSError: the device cannot be read.
    """
    with open(device, "rb") as file:
        start = file.read(4096)
        # While the device is open, blkid gets these bytes from the cache, so an I/O error cannot hide a superblock.
        output = run("blkid", "--probe", "--output", "export", device, accept=(0, _BLKID_FOUND_NOTHING))
    found = dict(line.partition("=")[::2] for line in output.splitlines())
    if found.get("TYPE") == "xfs" and start[_XFS_IN_PROGRESS]:
        return ""
    return found.get("TYPE") or ("a partition table" if "PTTYPE" in found else "")


def make(device: str, file_system: str) -> None:
    """Formats a device that reads as zeros."""
    run(*_MAKE[file_system], device)


def mount(device: str, path: str, file_system: str, flags: Sequence[str], *, read_only: bool) -> None:
    """Mounts a device that is not mounted yet. Writable ext4 is checked first; XFS checks itself."""
    if file_system == "ext4" and not read_only:
        run("e2fsck", "-p", device, accept=_E2FSCK_CLEAN_OR_REPAIRED)
    options = [*flags, *_OPTIONS[file_system], *(_READ_ONLY_OPTIONS if read_only else ())]
    run("mount", "-t", file_system, "-o", ",".join(options) or "defaults", device, path)


def grow(mounted: Mount) -> None:
    """The file system of a writable mount fills its device."""
    if mounted.file_system == "xfs":
        run("xfs_growfs", "-d", mounted.path)
    else:
        run("resize2fs", mounted.device)


def trouble(mounted: Mount) -> str:
    """What is wrong with a mounted file system; empty if nothing is known."""
    errors = Path("/sys/fs/ext4", Path(mounted.device).name, "errors_count")
    if mounted.file_system == "ext4" and int(errors.read_text()):
        return "the file system has recorded errors; see the kernel's log"
    if mounted.frozen and not mounted.read_only:
        return "the file system has become read-only; see the kernel's log"
    return ""
