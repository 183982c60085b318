"""A real cluster as the model test sees it: what each name holds, read with the client library alone."""

from __future__ import annotations

import hashlib
import os
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from sheepdog.client import volume
from sheepdog.client.claims import Claim
from sheepdog.client.plain import PlainDisk, read_header, unlock
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.client.states import VolumeStates
from sheepdog.encryption.keyslots import WrongPassphrase
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.wire.results import Result
from sheepdog_mirror.mirrors import copies
from sheepdog_mirror.notes import unpack_note

PASSPHRASES = ("first", "second", "third")
INCOMPLETE = "incomplete"
OBJECTS_MAX = 16
_KEYS = {}


@dataclass(frozen=True)
class Content:
    """What a guest sees. ``key`` tells the volume's key from others, and is empty if it is not encrypted."""

    data: bytes
    key: bytes = b""
    passphrases: frozenset[str] = frozenset()

    def __repr__(self):
        digest = hashlib.sha256(self.data).hexdigest()[:8]
        return f"<{len(self.data)} bytes {digest} {self.key.hex()[:4]} {sorted(self.passphrases)}>"


@dataclass(frozen=True)
class Copy:
    """A mirror's copy, with its newest complete state. An interrupted promotion has closed it to runs."""

    content: Content | None
    promoting: bool = field(default=False, compare=False)


@dataclass
class Site:
    """A cluster and its model. A name holds ``None``, ``INCOMPLETE``, a ``Copy``, or the ``Content`` of a volume."""

    label: str
    cluster: object
    holds: dict = field(default_factory=dict)
    snapshots: dict = field(default_factory=dict)  # name -> tag -> content

    def __post_init__(self):
        self.address = self.cluster.address()
        self.states = VolumeStates(self.address)
        self.identity = self.states.identity()

    def __repr__(self):
        return self.label

    def look(self, names):
        """What these names hold now."""
        working = {state.name for state in self.states.listed()[0] if not state.snapshot}
        filling = self.states.incomplete()
        mirrored = {copy.name: copy.tag for copy in copies(self.states)} if filling else {}
        found = {}
        for name in names:
            if name in working and name in filling:
                self._assert_closed(name)
            if name in mirrored:
                note = unpack_note(Claim.read(self.states.call, name.encode()).note)
                found[name] = Copy(self.read(name, mirrored[name]) if mirrored[name] else None, note.promoting)
            elif name in filling:
                found[name] = INCOMPLETE
            else:
                found[name] = self.read(name) if name in working else None
        return found

    def _assert_closed(self, name):
        try:
            volume.open_vdi(self.states.call, name.encode())
        except volume.OpenError as error:
            result = error.result
        else:
            result = Result.SUCCESS
        assert result == Result.VDI_LOCKED, f"the incomplete volume {name} can be opened"

    def read(self, name, tag=""):
        with self.opened(name, tag) as (disk, key, passphrases):
            return Content(bytes(disk.read(0, disk.size_bytes)), key, passphrases)

    @contextmanager
    def opened(self, name, tag=""):
        """The disk as a guest has it, what tells its key, and the passphrases that open it."""
        vid = volume.find_vdi(self.states.call, name.encode(), tag=tag.encode()).vid
        begin = volume.read_object(self.states.call, inode_oid(vid), map_offset(OBJECTS_MAX))
        inode = volume.Inode(self.states.call, begin)  # all of it would be 12 MiB
        header = read_header(inode)
        with (
            closing(ClusterVolumes(self.address, user="model")) as volumes,
            closing(volumes.open(name, snapshot=tag or None, read_only=bool(tag), as_stored=True)) as disk,
        ):
            if header is None:
                yield disk, b"", frozenset()
                return
            keys = _keys(inode, header)
            assert keys, f"no passphrase opens {name}"
            yield PlainDisk(disk, header, next(iter(keys.values()))), header.mark, frozenset(keys)


def _keys(inode, header):
    """The volume's key by each passphrase that opens it. Key slots that were tried before are not tried again."""
    stored = volume.Volume(inode)
    slots = header.revision, *(hashlib.sha256(stored.read(*header.area(slot))).digest() for slot in header.slots())
    if slots not in _KEYS:
        _KEYS[slots] = {}
        for passphrase in PASSPHRASES:
            with suppress(WrongPassphrase):
                _KEYS[slots][passphrase] = unlock(inode, header, passphrase.encode())[1]
    return _KEYS[slots]


class ScheduleClock:
    """The time by which the schedules of one cluster go (``sheep_clock``)."""

    def __init__(self, path: Path):
        self._wanted, self._seen = path, path.with_suffix(".seen")
        for file in (self._wanted, self._seen):
            file.write_text("0")
        modules = [str(Path(__file__).with_name("sheep_clock")), *filter(None, [os.environ.get("PYTHONPATH")])]
        self.environment = {"PYTHONPATH": os.pathsep.join(modules), "SCHEDULE_CLOCK": str(path)}

    def set(self, now):
        """The cluster has done what is due at that time."""
        new = self._wanted.with_suffix(".new")
        new.write_text(str(now))
        os.replace(new, self._wanted)
        wait_until(lambda: self._seen.read_text() == str(now), "the schedules")
