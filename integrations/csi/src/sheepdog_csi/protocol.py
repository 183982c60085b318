"""The messages of the Container Storage Interface 1.12, as far as this driver reads or writes them.

Only field numbers and types travel on the wire. So the table below flattens nested messages, treats enumerations as
integers, and leaves out the fields that the driver ignores. The classes are built from it at import, which needs no
compiler and works with every version of the protobuf library.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

type Message = Any  # the classes exist only at run time
type Reply = dict[str, Any]  # Any: the value of a field; a dictionary stands for a message

PACKAGE = "csi.v1"


class Mode(IntEnum):
    """The access modes of a volume."""

    SINGLE_NODE_WRITER = 1
    SINGLE_NODE_READER_ONLY = 2
    MULTI_NODE_READER_ONLY = 3
    MULTI_NODE_SINGLE_WRITER = 4
    MULTI_NODE_MULTI_WRITER = 5
    SINGLE_NODE_SINGLE_WRITER = 6
    SINGLE_NODE_MULTI_WRITER = 7


class PluginService(IntEnum):
    """The services that this driver has besides Identity and Node."""

    CONTROLLER = 1
    TOPOLOGY = 2
    GROUP_CONTROLLER = 3


class ControllerCapability(IntEnum):
    """What the Controller service of this driver can do."""

    CREATE_DELETE_VOLUME = 1
    PUBLISH_UNPUBLISH_VOLUME = 2
    LIST_VOLUMES = 3
    GET_CAPACITY = 4
    CREATE_DELETE_SNAPSHOT = 5
    LIST_SNAPSHOTS = 6
    CLONE_VOLUME = 7
    EXPAND_VOLUME = 9
    LIST_VOLUMES_PUBLISHED_NODES = 10
    VOLUME_CONDITION = 11
    GET_VOLUME = 12
    SINGLE_NODE_MULTI_WRITER = 13
    MODIFY_VOLUME = 14
    GET_SNAPSHOT = 15


class NodeCapability(IntEnum):
    """What the Node service of this driver can do."""

    STAGE_UNSTAGE_VOLUME = 1
    GET_VOLUME_STATS = 2
    EXPAND_VOLUME = 3
    VOLUME_CONDITION = 4
    SINGLE_NODE_MULTI_WRITER = 5


EVERYWHERE = {"segments": {"topology.csi.sheepdog/connected": "true"}}
"""The only topology: each node with the driver reaches every volume. Kubernetes tracks capacity only by topology."""

ONLINE_EXPANSION = 1
GROUP_SNAPSHOTS = 1
UNIT_BYTES, UNIT_INODES = 1, 2

# Each field is NUMBER:NAME:TYPE. The default type is a string, "*" marks a list, and "map" has strings on both sides.
_PARTS = {
    "Empty": "",
    "Flag": "1:value:bool",
    "Time": "1:seconds:int 2:nanos:int",
    "Kind": "1:type:int",
    "Capability": "1:rpc:Kind",
    "PluginCapability": "1:service:Kind 2:volume_expansion:Kind",
    "Range": "1:required_bytes:int 2:limit_bytes:int",
    "Mount": "1:fs_type 2:mount_flags:*",
    "AccessMode": "1:mode:int",
    "Access": "1:block:Empty 2:mount:Mount 3:access_mode:AccessMode",
    "SnapshotSource": "1:snapshot_id",
    "VolumeSource": "1:volume_id",
    "Source": "1:snapshot:SnapshotSource 2:volume:VolumeSource",
    "Topology": "1:segments:map",
    "Volume": "1:capacity_bytes:int 2:volume_id 4:content_source:Source 5:accessible_topology:*Topology",
    "Condition": "1:abnormal:bool 2:message",
    "Status": "1:published_node_ids:* 2:volume_condition:Condition",
    "VolumeEntry": "1:volume:Volume 2:status:Status",
    "Confirmed": "1:volume_context:map 2:volume_capabilities:*Access 3:parameters:map 4:mutable_parameters:map",
    "Snapshot": "1:size_bytes:int 2:snapshot_id 3:source_volume_id 4:creation_time:Time 5:ready_to_use:bool "
    "6:group_snapshot_id",
    "SnapshotEntry": "1:snapshot:Snapshot",
    "Group": "1:group_snapshot_id 2:snapshots:*Snapshot 3:creation_time:Time 4:ready_to_use:bool",
    "Usage": "1:available:int 2:total:int 3:used:int 4:unit:int",
}

SERVICES: dict[str, dict[str, tuple[str, str]]] = {
    "Identity": {
        "GetPluginInfo": ("", "1:name 2:vendor_version"),
        "GetPluginCapabilities": ("", "1:capabilities:*PluginCapability"),
        "Probe": ("", "1:ready:Flag"),
    },
    "Controller": {
        "ControllerGetCapabilities": ("", "1:capabilities:*Capability"),
        "CreateVolume": (
            (
                "1:name 2:capacity_range:Range 3:volume_capabilities:*Access 4:parameters:map 5:secrets:map "
                "6:volume_content_source:Source 8:mutable_parameters:map"
            ),
            "1:volume:Volume",
        ),
        "DeleteVolume": ("1:volume_id", ""),
        "ControllerPublishVolume": ("1:volume_id 2:node_id 3:volume_capability:Access", ""),
        "ControllerUnpublishVolume": ("1:volume_id 2:node_id", ""),
        "ValidateVolumeCapabilities": (
            "1:volume_id 2:volume_context:map 3:volume_capabilities:*Access 4:parameters:map 6:mutable_parameters:map",
            "1:confirmed:Confirmed 2:message",
        ),
        "ListVolumes": ("1:max_entries:int 2:starting_token", "1:entries:*VolumeEntry 2:next_token"),
        "ControllerGetVolume": ("1:volume_id", "1:volume:Volume 2:status:Status"),
        "GetCapacity": ("1:volume_capabilities:*Access 2:parameters:map", "1:available_capacity:int"),
        "ControllerExpandVolume": (
            "1:volume_id 2:capacity_range:Range",
            "1:capacity_bytes:int 2:node_expansion_required:bool",
        ),
        "ControllerModifyVolume": ("1:volume_id 3:mutable_parameters:map", ""),
        "CreateSnapshot": ("1:source_volume_id 2:name 4:parameters:map", "1:snapshot:Snapshot"),
        "DeleteSnapshot": ("1:snapshot_id", ""),
        "GetSnapshot": ("1:snapshot_id", "1:snapshot:Snapshot"),
        "ListSnapshots": (
            "1:max_entries:int 2:starting_token 3:source_volume_id 4:snapshot_id",
            "1:entries:*SnapshotEntry 2:next_token",
        ),
    },
    "GroupController": {
        "GroupControllerGetCapabilities": ("", "1:capabilities:*Capability"),
        "CreateVolumeGroupSnapshot": ("1:name 2:source_volume_ids:* 4:parameters:map", "1:group_snapshot:Group"),
        "DeleteVolumeGroupSnapshot": ("1:group_snapshot_id 2:snapshot_ids:*", ""),
        "GetVolumeGroupSnapshot": ("1:group_snapshot_id 2:snapshot_ids:*", "1:group_snapshot:Group"),
    },
    "Node": {
        "NodeGetCapabilities": ("", "1:capabilities:*Capability"),
        "NodeGetInfo": ("", "1:node_id 3:accessible_topology:Topology"),
        "NodeStageVolume": ("1:volume_id 3:staging_target_path 4:volume_capability:Access 5:secrets:map", ""),
        "NodeUnstageVolume": ("1:volume_id 2:staging_target_path", ""),
        "NodePublishVolume": (
            "1:volume_id 3:staging_target_path 4:target_path 5:volume_capability:Access 6:readonly:bool",
            "",
        ),
        "NodeUnpublishVolume": ("1:volume_id 2:target_path", ""),
        "NodeGetVolumeStats": ("1:volume_id 2:volume_path", "1:usage:*Usage 2:volume_condition:Condition"),
        "NodeExpandVolume": ("1:volume_id 2:volume_path 3:capacity_range:Range", "1:capacity_bytes:int"),
    },
}
"""The fields of the request and of the response of each method."""

_Field = descriptor_pb2.FieldDescriptorProto
# int32, int64 and enumerations have the same encoding.
_SCALARS = {"": _Field.TYPE_STRING, "int": _Field.TYPE_INT64, "bool": _Field.TYPE_BOOL}


def _describe(message: descriptor_pb2.DescriptorProto, fields: str) -> None:
    for text in fields.split():
        number, name, kind = f"{text}:".split(":")[:3]
        repeated = kind.startswith("*") or kind == "map"
        field = message.field.add(name=name, number=int(number))
        field.label = _Field.LABEL_REPEATED if repeated else _Field.LABEL_OPTIONAL
        kind = kind.removeprefix("*")
        if kind == "map":  # protobuf wants a nested message with this name
            entry = message.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            _describe(entry, "1:key 2:value")
            kind = f"{message.name}.{entry.name}"
        field.type = _SCALARS.get(kind, _Field.TYPE_MESSAGE)
        if kind not in _SCALARS:
            field.type_name = f".{PACKAGE}.{kind}"


def _build() -> descriptor_pool.DescriptorPool:
    file = descriptor_pb2.FileDescriptorProto(name="sheepdog_csi.proto", package=PACKAGE, syntax="proto3")
    for name, fields in _PARTS.items():
        _describe(file.message_type.add(name=name), fields)
    for methods in SERVICES.values():
        for method, (request, response) in methods.items():
            _describe(file.message_type.add(name=f"{method}Request"), request)
            _describe(file.message_type.add(name=f"{method}Response"), response)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return pool


_POOL = _build()


def message_class(name: str) -> Message:
    """The class of a message, such as ``ProbeRequest``."""
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(f"{PACKAGE}.{name}"))
