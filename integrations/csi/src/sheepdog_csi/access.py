"""How a caller wants to use a volume: as which file system or as a raw device, and from how many nodes."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.errors import InvalidParameters
from sheepdog_csi.protocol import Message, Mode

FILE_SYSTEMS = ("ext4", "xfs")  # the first is the default
_READING = (Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY)


@dataclass(frozen=True, slots=True)
class Access:
    """A volume capability that the driver supports.

    :param file_system: empty for a raw device, and for "whichever the volume has, or else the default".
    """

    mode: Mode
    block: bool
    file_system: str
    mount_flags: tuple[str, ...]

    @property
    def read_only(self) -> bool:
        return self.mode in _READING

    @property
    def shared(self) -> bool:
        """Whether several nodes may have the volume at once."""
        return self.mode in (Mode.MULTI_NODE_READER_ONLY, Mode.MULTI_NODE_MULTI_WRITER)


def access_of(capability: Message) -> Access:
    """:raises InvalidParameters: the driver does not support the capability."""
    block, number = capability.HasField("block"), capability.access_mode.mode
    if block == capability.HasField("mount"):
        raise InvalidParameters("a volume capability needs either the access type block or mount")
    if number not in set(Mode) - {Mode.MULTI_NODE_SINGLE_WRITER}:
        raise InvalidParameters(f"the access mode {number} is not supported")
    if number == Mode.MULTI_NODE_MULTI_WRITER and not block:
        raise InvalidParameters(
            "writers on several nodes would destroy ext4 or XFS; use ReadWriteOnce, or volumeMode: Block"
        )
    file_system = capability.mount.fs_type.strip().lower()
    if file_system not in ("", *FILE_SYSTEMS):
        raise InvalidParameters(f"the file system {file_system!r:.40} is not supported; use ext4 or xfs")
    return Access(Mode(number), block, file_system, tuple(capability.mount.mount_flags))
