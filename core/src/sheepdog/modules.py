"""What a module may import beside ``sheepdog.api`` (docs/modules.md).

These names are provisional: a later release may still change them.

``dog`` and the management API read the rows of our own modules too, so the names and formats that they share with
them are in core: ``subjects`` has the names, and ``host_rules``, ``schedule_rules`` and ``trash_rules`` the formats.
"""

from sheepdog.contracts.command_fields import U32, Answer, Command
from sheepdog.contracts.modules.context import ClusterView, Finding, ModuleContext
from sheepdog.contracts.modules.hosts import Awaited, Hosts, Member
from sheepdog.contracts.modules.jobs import Jobs, Kind, Progress, Records, Work
from sheepdog.contracts.modules.tables import Table, Tables, TextFormat, TextTable
from sheepdog.contracts.modules.tenants import Charge, Tenants, TenantUsage
from sheepdog.contracts.modules.volumes import Catalog, DeletedVolume, HeldLock, KnownVids, ListedVdi, Placement, Sizes
from sheepdog.management.errors import NotPermitted
from sheepdog.model import hosts as host_rules
from sheepdog.model import labels
from sheepdog.model import schedule as schedule_rules
from sheepdog.model import settings as subjects
from sheepdog.model import trash as trash_rules
from sheepdog.model.attachments import TenantHosts
from sheepdog.model.capacity import FULL, SpacePlan, stretch
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.disk_classes import class_name
from sheepdog.model.features import Feature
from sheepdog.model.hosts import Maintenance, NodeState
from sheepdog.model.inode import InodeHeader, check_name
from sheepdog.model.jobs import BY_OPERATOR, CANCELLED, DELETED, DONE, FAILED, REPLACED, JobRecord, Outcome
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.reshaping import Intent, replicas_between
from sheepdog.model.ring import ZONES_MAX
from sheepdog.model.schedule import Run, Schedule
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import Change, Setting
from sheepdog.model.stable_ids import stable_id
from sheepdog.model.survey import Survey, node_names
from sheepdog.model.trash import Trashed
from sheepdog.model.vdi_lookup import LookupOutcome, LookupResult
from sheepdog.model.vid_lists import pack_numbers
from sheepdog.toolkit.refusals import expect_vid, unsafe
from sheepdog.toolkit.volume_info import decode_name, encode_name, info_of
from sheepdog.wire import commands
from sheepdog.wire.results import Result

__all__ = [
    "BY_OPERATOR",
    "CANCELLED",
    "DELETED",
    "DONE",
    "FAILED",
    "FULL",
    "REPLACED",
    "U32",
    "ZONES_MAX",
    "Answer",
    "Awaited",
    "Catalog",
    "Change",
    "Charge",
    "ClusterFlag",
    "ClusterView",
    "Command",
    "CopyPolicy",
    "DeletedVolume",
    "Feature",
    "Finding",
    "HeldLock",
    "Hosts",
    "InodeHeader",
    "Intent",
    "JobRecord",
    "Jobs",
    "Kind",
    "KnownVids",
    "ListedVdi",
    "LookupOutcome",
    "LookupResult",
    "Maintenance",
    "Member",
    "ModuleContext",
    "NodeState",
    "NotPermitted",
    "Outcome",
    "Placement",
    "Progress",
    "Records",
    "Result",
    "Run",
    "Schedule",
    "Scope",
    "Setting",
    "Sizes",
    "SpacePlan",
    "Survey",
    "Table",
    "Tables",
    "TenantHosts",
    "TenantUsage",
    "Tenants",
    "TextFormat",
    "TextTable",
    "Trashed",
    "Work",
    "check_name",
    "class_name",
    "commands",
    "decode_name",
    "encode_name",
    "expect_vid",
    "host_rules",
    "info_of",
    "labels",
    "node_names",
    "pack_numbers",
    "replicas_between",
    "schedule_rules",
    "stable_id",
    "stretch",
    "subjects",
    "trash_rules",
    "unsafe",
]
