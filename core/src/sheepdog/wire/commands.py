"""The management commands, which VOLUME_ORDER carries as CBOR maps.

docs/reference/wire-protocol.md#management-commands says what each does and answers. A field is added with a default,
and never changes its type or meaning.
"""

from collections.abc import Sequence
from typing import Any

from sheepdog.contracts.command_fields import U32, Command

PAGE_BYTES = 256 * 1024
ROW_BYTES = 16 * 1024  # of the answer about one volume, with the longest settings


# ---- volumes and snapshots


class OfVolume(Command):
    """Is refused with AGAIN if ``vid`` is given and the volume has another."""

    name: bytes = b""
    vid: U32 = 0


class Selecting(OfVolume):
    """Is about the volume, or about its snapshot with that ``tag`` or ``id``."""

    tag: bytes = b""
    id: U32 = 0


class Discarding(Selecting):
    """``batch`` and ``pause`` (ms) pace the deletion."""

    force: bool = False
    batch: U32 = 0
    pause: U32 = 0


class Making(Command):
    """Has what a new volume and a clone share."""

    room = ROW_BYTES
    name: bytes = b""
    size: int = 0
    labels: str = ""
    write_back: bool = False
    exclusive: bool = False
    disk_class: str | None = None


class Describe(Selecting):
    do, room, query = "describe", ROW_BYTES, True
    identity: str | None = None
    snapshot: str | None = None


class List(Command):
    do, room, query = "list", PAGE_BYTES, True
    snapshots: bool = False
    prefix: bytes = b""
    name: bytes = b""
    tag: bytes = b""
    labels: str = ""
    after: bytes = b""
    limit: int = 0


class Changes(Command):
    do, room, query = "changes", PAGE_BYTES, True
    snapshot: str = ""
    base: str = ""
    offset: int = 0


class Details(OfVolume):
    do, room, query = "details", PAGE_BYTES, True


class Defaults(Command):
    do, query = "defaults", True


class Create(Making):
    do = "create"
    copies: int = 0
    policy: int = 0
    shift: int = 0
    hyper: bool = False
    luks: bytes = b""


class Clone(Making):
    do = "clone"
    snapshot: str = ""


class Take(Command):
    do = "take"
    volumes: Sequence[Any] = ()
    tag: bytes = b""
    exclusive: bool = False

    def pack(self) -> dict[str, Any]:
        return super().pack() | {"room": ROW_BYTES + 1024 * len(self.volumes)}


class Snapshot(Command):
    do, room = "snapshot", ROW_BYTES
    names: Sequence[bytes] = ()
    tag: bytes = b""
    incomplete: bool = False


class Resize(OfVolume):
    do, room = "resize", ROW_BYTES
    size: int = 0


class Rename(OfVolume):
    do = "rename"
    new: bytes = b""


class Locate(Command):
    do = "locate"
    name: bytes = b""
    vids: str = ""


class Users(Selecting):
    do, query = "users", True


class Delete(Discarding):
    do = "delete"
    trash: bool = False
    keep_temporary: bool = False


class Rollback(Discarding):
    do = "rollback"
    base: U32 = 0


class If(Command):
    do = "if"
    expect: Sequence[Any] = ()
    unused: bool = False
    changes: Sequence[Any] = ()
    then: str | None = None
    size: int = 0
    copies: int = 0
    policy: int = 0
    shift: int = 0
    disk_class: str = ""
    tag: bytes = b""
    tags: Sequence[bytes] = ()


class Coding(Command):
    do = "coding"
    policy: U32 = 0
    plugin: str = ""


class Key(Command):
    do = "key"
    mark: bytes = b""
    key: bytes | None = None


class FindAttributes(Command):
    do, room, query = "find-attributes", ROW_BYTES, True
    numbers: Sequence[int] = ()
    after: int = 0


class Quota(Command):
    do, query = "quota", True


class Share(Command):
    do, query = "share", True


class Own(Command):
    """Is skipped unless the volume is being filled under that ``note``. ``model.ownership`` explains the rest."""

    do = "own"
    name: bytes = b""
    note: str = ""
    low: int | None = None
    high: int = 0
    labels: str = ""
    cache: str = ""
    tags: Sequence[bytes] = ()


class Tenants(Command):
    do, query = "tenants", True


# ---- settings and attachments


class Settings(Command):
    do, room, query = "settings", PAGE_BYTES // 3, True
    subject: str = ""
    name: bytes | None = None
    after: bytes | None = None


class Set(Command):
    do = "set"
    changes: Sequence[Any] = ()


class Attach(OfVolume):
    do = "attach"
    host: str = ""
    shared: bool = False


class Detach(OfVolume):
    do = "detach"
    host: str = ""
    all: bool = False


class Unrestrict(OfVolume):
    do = "unrestrict"


class Hosts(Command):
    do, room, query = "hosts", PAGE_BYTES // 3, True
    after: int = 0
    vid: U32 = 0


class NvmeTarget(Command):
    do, room, query = "nvme-target", PAGE_BYTES // 3, True
    identity: str = ""
    address: str = ""


class HostSecrets(Command):
    do = "host-secrets"
    host: str = ""
    secrets: str = ""


# ---- the cluster


class Health(Command):
    do, room, query, any_status = "health", PAGE_BYTES, True, True
    census: bool = False


class Nodes(Command):
    do, room, query, any_status = "nodes", PAGE_BYTES, True, True
    skip: int = 0


class Census(Command):
    do, room, query = "census", PAGE_BYTES, True
    fresh: bool = True
    without: Sequence[bytes] = ()
    vids: Sequence[int] = ()
    after: int | None = None
    troubled: bool = False


class Capacity(Command):
    do, room, query = "capacity", PAGE_BYTES, True
    brief: bool = False


class Balance(Command):
    do, room = "balance", PAGE_BYTES
    dry_run: bool = False


class MayWrite(Command):
    do, query = "may-write", True
    path: bytes = b""


class PlanCopy(Command):
    do, query = "plan-copy", True
    size_bytes: int = 0
    vid: int = 0
    redundancy: str = ""
    disk_class: str = ""
    sparse: bool = False


class Headroom(Command):
    do, query = "headroom", True
    disk_class: str = ""


class Classes(Command):
    do, room, query = "classes", 240 * 1024, True
    epoch: int | None = None
    origins_from: int | None = None


class PlanMove(OfVolume):
    do, room, query = "plan-move", ROW_BYTES, True
    disk_class: str = ""


class Move(OfVolume):
    do, room = "move", ROW_BYTES
    disk_class: str = ""


class Versions(Command):
    do, room, query, any_status = "versions", PAGE_BYTES, True, True


class FinishUpgrade(Command):
    do, room = "finish-upgrade", PAGE_BYTES


class Quorum(Command):
    do, room, query, any_status = "quorum", 64 * 1024, True, True
    present: Sequence[str] = ()
    any_driver: bool = False


class RestoreQuorum(Command):
    do, any_status = "restore-quorum", True
    server: str = ""


# ---- jobs


class Wait(Command):
    do, query = "wait", True
    vid: int = 0
    wait: int | None = None
    here: bool = False


class Jobs(Command):
    do, room, query = "jobs", PAGE_BYTES, True
    wait: int = 0
    outcomes: bool = False
    job: str = ""
    finished: bool = False


class ReportJob(Command):
    """A program reports its progress."""

    do, room, query = "job", 0, True
    id: str = ""
    what: str = ""
    who: str = ""
    unit: str = ""
    done: int = 0
    total: int = 0
    seconds: float = 0.0
    ended: bool = False
    outcome: str = ""
    reason: str = ""
    volumes: Sequence[str] | None = None


class CancelJob(Command):
    do = "cancel-job"
    job: str = ""


class ResumeJob(Command):
    do = "resume-job"
    job: str = ""


# ---- the module trash


class TrashRetention(Command):
    do = "trash-retention"
    seconds: int = 0


class Restore(Command):
    do, room = "restore", ROW_BYTES
    identity: str = ""
    name: bytes = b""


class Purge(Command):
    do = "purge"
    identity: str = ""
    vid: int = 0


# ---- the module moves


class Reshape(OfVolume):
    """Has what a move to another redundancy and a flattening share."""

    room = ROW_BYTES
    redundancy: str = ""
    disk_class: str | None = None


class Recode(Reshape):
    do = "recode"


class Flatten(Reshape):
    do = "flatten"


class PlanRecode(Reshape):
    do, query = "plan-recode", True


class PlanFlatten(Reshape):
    do, query = "plan-flatten", True


class CancelMove(OfVolume):
    do, room = "cancel-move", ROW_BYTES


class CancelFlatten(OfVolume):
    do = "cancel-flatten"


# ---- the module hosts


class OfHost(Command):
    """``host`` is an address, which means all nodes on it, or the ``address:port`` of one node."""

    room = PAGE_BYTES
    host: str = ""


class NodeStates(Command):
    do, room, query = "node-states", PAGE_BYTES, True
    host: str | None = None


class Maintenance(OfHost):
    do = "maintenance"
    seconds: int = 0


class PlanMaintenance(OfHost):
    do, query = "plan-maintenance", True


class Drain(OfHost):
    do = "drain"
    disk: str = ""
    cancel: bool = False


class PlanDrain(OfHost):
    do, query = "plan-drain", True
    disk: str = ""


class Remove(OfHost):
    do = "remove"
    lost: bool = False
    force: bool = False


# ---- between nodes


class Objects(Command):
    do, query = "objects", True
    number: int = 0
    numbers: Sequence[int] | None = None
    after: int = 0


class Attributes(Objects):
    do = "attributes"


class OfMove(Command):
    """Is refused with AGAIN in another epoch, or when the move has ended."""

    query = True
    token: str = ""
    epoch: int = 0


class Stage(OfMove):
    do = "stage"
    copies: int = 0
    policy: int = 0
    unit_shift: int = 0
    vids: Sequence[int] = ()
    pass_kind: int = 0
    number: str = ""

    def pack(self) -> dict[str, Any]:
        return super().pack() | {"room": self.room + 5 * len(self.vids)}


class Staged(OfMove):
    do = "staged"
    keys: Sequence[Any] = ()


class StageShard(OfMove):
    do = "stage-shard"
    oid: int = 0
    shard: Any = None  # -1 for a replica
    size: int = 0
    runs: Sequence[Any] = ()
    reserved: bool = False


def _named(base: type[Command]) -> dict[str, type[Command]]:
    below = {name: one for child in base.__subclasses__() for name, one in _named(child).items()}
    return below | ({base.do: base} if base.__module__ == __name__ and "do" in vars(base) else {})


OF_MODULES = {
    **dict.fromkeys((one.do for one in (TrashRetention, Restore, Purge)), "trash"),
    **dict.fromkeys([*_named(Reshape), CancelMove.do, CancelFlatten.do], "moves"),
    **dict.fromkeys([*_named(OfHost), NodeStates.do], "hosts"),
}
"""The module that serves each of these commands."""

DECLARED = _named(Command)
"""The commands of this release by name, also those that its modules serve."""
