"""Everything a plugin may import.

A plugin imports this module and nothing else of Sheepdog, except ``sheepdog.client.management`` and, in its tests,
``sheepdog.testing``. Everything else is internal to core and may change in any release. The names here change only with
``API_VERSION``: a new minor number adds something, a new major number breaks something.

Importing this module is cheap: no event loop, no pluggy, no third-party library. A plugin that needs those imports them
itself, lazily if a command line does not need them.

See docs/plugins.md for a plugin from the first line to its conformance tests.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from sheepdog.contracts.access import AccessPolicy
from sheepdog.contracts.changed_blocks import ChangedBlocks, Comparison
from sheepdog.contracts.cluster import (
    PAYLOAD_BYTES_MAX,
    ClusterDriver,
    ClusterSession,
    Delivered,
    Event,
    Joined,
    Left,
    Updated,
)
from sheepdog.contracts.commands import CommandChannel
from sheepdog.contracts.frontend import FrontEnd, FrontEndContext
from sheepdog.contracts.hookspecs import hookimpl
from sheepdog.contracts.host_paths import HostPath, HostPaths, Offer
from sheepdog.contracts.hypervolumes import HeldMap, Hypervolume, Hypervolumes
from sheepdog.contracts.incoming import Gathered, Incoming
from sheepdog.contracts.measurements import (
    DiskUse,
    Durations,
    Load,
    Measure,
    Measurements,
    ProtocolCounters,
    RecoveryProgress,
    ScrubProgress,
)
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.outside import OutsideContext, RemoteVolume, RemoteVolumes, VolumeSummary
from sheepdog.contracts.overview import (
    AbsentNode,
    ClusterState,
    EpochState,
    JobState,
    MemberState,
    Overview,
    VolumeSpace,
)
from sheepdog.contracts.redundancy import (
    RedundancyFactory,
    RedundancyScheme,
    ShardRange,
    ShardWrite,
)
from sheepdog.contracts.services import (
    Clock,
    Done,
    Executor,
    GrowingVolume,
    Services,
    Volume,
    VolumeInfo,
    Volumes,
    completed,
)
from sheepdog.contracts.siblings import Siblings
from sheepdog.contracts.stopped_disks import ShardContent, ShardVersion, StoppedDisk, Trust
from sheepdog.contracts.store import Allocation, DiskInfo, ObjectStore, Staged, StoreOptions, Usage, Verified
from sheepdog.contracts.store_interfaces import (
    BlockChecksums,
    BlockSharing,
    ChecksummedStore,
    ChecksumRecords,
    Damage,
    DiskPlacement,
    Integrity,
    Lineage,
    LoggedWrite,
    NewShard,
    OrderedCommits,
    SelfChecking,
)
from sheepdog.contracts.traces import Span, Told, Trace
from sheepdog.contracts.transport import Accept, Address, Buffer, Channel, Listener, Proof, Receiver, Transport
from sheepdog.errors import (
    ClusterError,
    ClusterUnavailable,
    ConfigError,
    Halted,
    InvalidParameters,
    JoinRefused,
    KeyMissing,
    NotAttached,
    NotTrusted,
    ObjectAbsent,
    ObjectExists,
    ObjectNotFound,
    PayloadTooLarge,
    PluginAmbiguous,
    PluginBroken,
    PluginError,
    PluginIncompatible,
    PluginMissing,
    ProtocolError,
    ReadOnlyObject,
    RequestError,
    Revoked,
    SessionLost,
    ShardCorrupt,
    SheepdogError,
    StoreBusy,
    StoreDamaged,
    StoreDeviceError,
    StoreError,
    StoreFull,
    TagNotFound,
    Throttled,
    TransportError,
    VdiExists,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.model.attachments import Attachments
from sheepdog.model.hashing import fnv1a, hash_oid, next_hash, sd_hash
from sheepdog.model.health import Problem
from sheepdog.model.http_users import HttpUser
from sheepdog.model.identity import Identity, Role
from sheepdog.model.ids import (
    INDEX_MASK,
    REPLICA,
    SPARSE_BITS,
    TYPE_BITS,
    VID_MASK,
    Epoch,
    Oid,
    ShardKey,
    Vid,
    always_replicated,
    attribute_oid,
    btree_oid,
    data_oid,
    format_oid,
    index_of,
    inode_oid,
    is_attribute,
    is_btree,
    is_data,
    is_inode,
    is_ledger,
    is_sparse,
    is_vmstate,
    ledger_oid,
    object_bytes,
    vid_of,
    vmstate_oid,
)
from sheepdog.model.node import NODE_BYTES, Node, NodeId
from sheepdog.model.nvme import ChapSecret, HostSecrets, subsystem_nqn
from sheepdog.model.ordering import in_order
from sheepdog.model.overlays import OWNER_MASK, is_overlay
from sheepdog.model.plural import plural
from sheepdog.model.ring import DiskRing, Ring
from sheepdog.model.sizes import format_size, volume_bytes

if TYPE_CHECKING:
    from sheepdog.toolkit.audit import audit
    from sheepdog.toolkit.block_sums import sum_of, summary_of, sums_of
    from sheepdog.toolkit.directories import (
        exchange_names,
        is_directory,
        is_file,
        may_exist,
        path_exists,
        remove_path,
        sync_directory,
    )
    from sheepdog.toolkit.file_access import check_access, inaccessible, is_full, is_inaccessible
    from sheepdog.toolkit.filestore.direct import DirectFiles, file_io, native_io
    from sheepdog.toolkit.filestore.disk import ROOM_BYTES, Disk, file_name, without_slashes
    from sheepdog.toolkit.filestore.disk_set import DiskSet
    from sheepdog.toolkit.filestore.open_files import CLOSED, Handle, Ticket, new_ticket
    from sheepdog.toolkit.filestore.store import FileStore, Layout
    from sheepdog.toolkit.group.log import GroupMember, GroupState, RecordDamaged
    from sheepdog.toolkit.group.session import (
        EventStream,
        GroupSession,
        Mailbox,
        ServiceDriver,
        ServiceSession,
        check_size,
    )
    from sheepdog.toolkit.held import held
    from sheepdog.toolkit.httpusers import read_http_users
    from sheepdog.toolkit.linux import boot_id, filesystem_of, mounts, open_process, read_cached
    from sheepdog.toolkit.net.file_ranges import FileRange
    from sheepdog.toolkit.net.handshakes import Handshakes
    from sheepdog.toolkit.net.http_server import HttpLimits, HttpServer
    from sheepdog.toolkit.net.streams import StreamListening, StreamTransport
    from sheepdog.toolkit.net.tcp import TcpTransport
    from sheepdog.toolkit.net.tls import NoTls, connect_tls
    from sheepdog.toolkit.net.tls import TlsChannel as TlsChannel
    from sheepdog.toolkit.options import OptionPart, PluginOptions, split_options
    from sheepdog.toolkit.pki.credentials import Credentials
    from sheepdog.toolkit.pki.server_certificate import ServerCertificate
    from sheepdog.toolkit.reserve import Reserve
    from sheepdog.toolkit.stripes import gather_strips, new_strips, scatter_strip
    from sheepdog.toolkit.textfiles import read_secret, write_text

API_VERSION = (1, 6)
"""(major, minor). A plugin loads if it has the same major number, and a minor number that is not larger."""

# These building blocks import an event loop and other libraries, so they are loaded on first use.
_LATE = {
    "DirectFiles": "sheepdog.toolkit.filestore.direct",
    "file_io": "sheepdog.toolkit.filestore.direct",
    "native_io": "sheepdog.toolkit.filestore.direct",
    "Disk": "sheepdog.toolkit.filestore.disk",
    "DiskSet": "sheepdog.toolkit.filestore.disk_set",
    "sum_of": "sheepdog.toolkit.block_sums",
    "summary_of": "sheepdog.toolkit.block_sums",
    "sums_of": "sheepdog.toolkit.block_sums",
    "ROOM_BYTES": "sheepdog.toolkit.filestore.disk",
    "file_name": "sheepdog.toolkit.filestore.disk",
    "without_slashes": "sheepdog.toolkit.filestore.disk",
    "CLOSED": "sheepdog.toolkit.filestore.open_files",
    "Handle": "sheepdog.toolkit.filestore.open_files",
    "Ticket": "sheepdog.toolkit.filestore.open_files",
    "new_ticket": "sheepdog.toolkit.filestore.open_files",
    "FileRange": "sheepdog.toolkit.net.file_ranges",
    "held": "sheepdog.toolkit.held",
    "Reserve": "sheepdog.toolkit.reserve",
    "remove_path": "sheepdog.toolkit.directories",
    "check_access": "sheepdog.toolkit.file_access",
    "inaccessible": "sheepdog.toolkit.file_access",
    "is_full": "sheepdog.toolkit.file_access",
    "is_inaccessible": "sheepdog.toolkit.file_access",
    "boot_id": "sheepdog.toolkit.linux",
    "filesystem_of": "sheepdog.toolkit.linux",
    "read_cached": "sheepdog.toolkit.linux",
    "gather_strips": "sheepdog.toolkit.stripes",
    "new_strips": "sheepdog.toolkit.stripes",
    "scatter_strip": "sheepdog.toolkit.stripes",
    "Credentials": "sheepdog.toolkit.pki.credentials",
    "EventStream": "sheepdog.toolkit.group.session",
    "FileStore": "sheepdog.toolkit.filestore.store",
    "GroupMember": "sheepdog.toolkit.group.log",
    "GroupSession": "sheepdog.toolkit.group.session",
    "GroupState": "sheepdog.toolkit.group.log",
    "Layout": "sheepdog.toolkit.filestore.disk",
    "Mailbox": "sheepdog.toolkit.group.session",
    "NoTls": "sheepdog.toolkit.net.tls",
    "RecordDamaged": "sheepdog.toolkit.group.log",
    "ServiceDriver": "sheepdog.toolkit.group.session",
    "ServiceSession": "sheepdog.toolkit.group.session",
    "StreamListening": "sheepdog.toolkit.net.streams",
    "StreamTransport": "sheepdog.toolkit.net.streams",
    "TcpTransport": "sheepdog.toolkit.net.tcp",
    "TlsChannel": "sheepdog.toolkit.net.tls",
    "check_size": "sheepdog.toolkit.group.session",
    "mounts": "sheepdog.toolkit.linux",
    "open_process": "sheepdog.toolkit.linux",
    "read_http_users": "sheepdog.toolkit.httpusers",
    "connect_tls": "sheepdog.toolkit.net.tls",
    "HttpServer": "sheepdog.toolkit.net.http_server",
    "HttpLimits": "sheepdog.toolkit.net.http_server",
    "ServerCertificate": "sheepdog.toolkit.pki.server_certificate",
    "Handshakes": "sheepdog.toolkit.net.handshakes",
    "audit": "sheepdog.toolkit.audit",
    "exchange_names": "sheepdog.toolkit.directories",
    "is_directory": "sheepdog.toolkit.directories",
    "is_file": "sheepdog.toolkit.directories",
    "may_exist": "sheepdog.toolkit.directories",
    "path_exists": "sheepdog.toolkit.directories",
    "sync_directory": "sheepdog.toolkit.directories",
    "write_text": "sheepdog.toolkit.textfiles",
    "read_secret": "sheepdog.toolkit.textfiles",
    "OptionPart": "sheepdog.toolkit.options",
    "PluginOptions": "sheepdog.toolkit.options",
    "split_options": "sheepdog.toolkit.options",
}


def __getattr__(name: str) -> Any:  # Any: whatever the name stands for
    if name in _LATE:
        from importlib import import_module

        value = getattr(import_module(_LATE[name]), name)
        globals()[name] = value
        return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


@contextmanager
def map_errors(mapping: Mapping[type[BaseException], type[SheepdogError]]) -> Iterator[None]:
    """Translates a backend's exceptions into Sheepdog's as they leave the block.

    The first matching entry wins, so put subclasses before their bases. The original exception becomes ``__cause__``,
    and its text becomes the message. Sheepdog's own exceptions pass unchanged.
    """
    try:
        yield
    except SheepdogError:
        raise
    except tuple(mapping) as error:
        for foreign, ours in mapping.items():
            if isinstance(error, foreign):
                raise ours(str(error) or type(error).__name__) from error
        raise


__all__ = [
    "API_VERSION",
    "CLOSED",
    "INDEX_MASK",
    "NODE_BYTES",
    "OWNER_MASK",
    "PAYLOAD_BYTES_MAX",
    "REPLICA",
    "ROOM_BYTES",
    "SPARSE_BITS",
    "TYPE_BITS",
    "VID_MASK",
    "AbsentNode",
    "Accept",
    "AccessPolicy",
    "Address",
    "Allocation",
    "Attachments",
    "BlockChecksums",
    "BlockSharing",
    "Buffer",
    "ChangedBlocks",
    "Channel",
    "ChapSecret",
    "ChecksumRecords",
    "ChecksummedStore",
    "Clock",
    "ClusterDriver",
    "ClusterError",
    "ClusterSession",
    "ClusterState",
    "ClusterUnavailable",
    "CommandChannel",
    "Comparison",
    "ConfigError",
    "Credentials",
    "Damage",
    "Delivered",
    "DirectFiles",
    "Disk",
    "DiskInfo",
    "DiskPlacement",
    "DiskRing",
    "DiskSet",
    "DiskUse",
    "Done",
    "Durations",
    "Epoch",
    "EpochState",
    "Event",
    "EventStream",
    "Executor",
    "FileRange",
    "FileStore",
    "FrontEnd",
    "FrontEndContext",
    "Gathered",
    "GroupMember",
    "GroupSession",
    "GroupState",
    "GrowingVolume",
    "Halted",
    "Handle",
    "Handshakes",
    "HeldMap",
    "HostPath",
    "HostPaths",
    "HostSecrets",
    "HttpLimits",
    "HttpServer",
    "HttpUser",
    "Hypervolume",
    "Hypervolumes",
    "Identity",
    "Incoming",
    "Integrity",
    "InvalidParameters",
    "JobState",
    "JoinRefused",
    "Joined",
    "KeyMissing",
    "Layout",
    "Left",
    "Lineage",
    "Listener",
    "Load",
    "LoggedWrite",
    "Mailbox",
    "Measure",
    "Measurements",
    "MemberState",
    "NewShard",
    "NoTls",
    "Node",
    "NodeId",
    "NotAttached",
    "NotTrusted",
    "ObjectAbsent",
    "ObjectExists",
    "ObjectNotFound",
    "ObjectStore",
    "Offer",
    "Oid",
    "OptionPart",
    "OrderedCommits",
    "Orders",
    "OutsideContext",
    "Overview",
    "PayloadTooLarge",
    "PluginAmbiguous",
    "PluginBroken",
    "PluginError",
    "PluginIncompatible",
    "PluginMissing",
    "PluginOptions",
    "Problem",
    "Proof",
    "ProtocolCounters",
    "ProtocolError",
    "ReadOnlyObject",
    "Receiver",
    "RecordDamaged",
    "RecoveryProgress",
    "RedundancyFactory",
    "RedundancyScheme",
    "RemoteVolume",
    "RemoteVolumes",
    "RequestError",
    "Reserve",
    "Revoked",
    "Ring",
    "Role",
    "ScrubProgress",
    "SelfChecking",
    "ServerCertificate",
    "ServiceDriver",
    "ServiceSession",
    "Services",
    "SessionLost",
    "ShardContent",
    "ShardCorrupt",
    "ShardKey",
    "ShardRange",
    "ShardVersion",
    "ShardWrite",
    "SheepdogError",
    "Siblings",
    "Span",
    "Staged",
    "StoppedDisk",
    "StoreBusy",
    "StoreDamaged",
    "StoreDeviceError",
    "StoreError",
    "StoreFull",
    "StoreOptions",
    "StreamListening",
    "StreamTransport",
    "TagNotFound",
    "TcpTransport",
    "Throttled",
    "Ticket",
    "TlsChannel",
    "Told",
    "Trace",
    "Transport",
    "TransportError",
    "Trust",
    "Updated",
    "Usage",
    "VdiExists",
    "VdiLocked",
    "VdiNotFound",
    "Verified",
    "Vid",
    "Volume",
    "VolumeInfo",
    "VolumeSpace",
    "VolumeSummary",
    "Volumes",
    "always_replicated",
    "attribute_oid",
    "audit",
    "boot_id",
    "btree_oid",
    "check_access",
    "check_size",
    "completed",
    "connect_tls",
    "data_oid",
    "exchange_names",
    "file_io",
    "file_name",
    "filesystem_of",
    "fnv1a",
    "format_oid",
    "format_size",
    "gather_strips",
    "hash_oid",
    "held",
    "hookimpl",
    "in_order",
    "inaccessible",
    "index_of",
    "inode_oid",
    "is_attribute",
    "is_btree",
    "is_data",
    "is_directory",
    "is_file",
    "is_full",
    "is_inaccessible",
    "is_inode",
    "is_ledger",
    "is_overlay",
    "is_sparse",
    "is_vmstate",
    "ledger_oid",
    "map_errors",
    "may_exist",
    "mounts",
    "native_io",
    "new_strips",
    "new_ticket",
    "next_hash",
    "object_bytes",
    "open_process",
    "path_exists",
    "plural",
    "read_cached",
    "read_http_users",
    "read_secret",
    "remove_path",
    "scatter_strip",
    "sd_hash",
    "split_options",
    "subsystem_nqn",
    "sum_of",
    "summary_of",
    "sums_of",
    "sync_directory",
    "vid_of",
    "vmstate_oid",
    "volume_bytes",
    "without_slashes",
    "write_text",
]
