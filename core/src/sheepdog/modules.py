"""What a module may import beside ``sheepdog.api`` (docs/modules.md).

These names are provisional: release 1.4 may still change them, and the types of ``sheepdog.model`` in them.
"""

from sheepdog.contracts.command_fields import U32, Answer, Command
from sheepdog.contracts.modules.context import ClusterView, Finding, ModuleContext
from sheepdog.contracts.modules.hosts import Awaited, Hosts, Member
from sheepdog.contracts.modules.jobs import Jobs, Kind, Progress, Records, Work
from sheepdog.contracts.modules.tables import Table, Tables
from sheepdog.contracts.modules.volumes import Catalog, HeldLock, KnownVids, ListedVdi, Placement, Sizes
from sheepdog.model.jobs import CANCELLED, DONE, FAILED, JobRecord, Outcome
from sheepdog.model.settings import Change, Setting
from sheepdog.toolkit.refusals import expect_vid, unsafe
from sheepdog.toolkit.volume_info import decode_name, encode_name, info_of
from sheepdog.wire import commands
from sheepdog.wire.results import Result

__all__ = [
    "CANCELLED",
    "DONE",
    "FAILED",
    "U32",
    "Answer",
    "Awaited",
    "Catalog",
    "Change",
    "ClusterView",
    "Command",
    "Finding",
    "HeldLock",
    "Hosts",
    "JobRecord",
    "Jobs",
    "Kind",
    "KnownVids",
    "ListedVdi",
    "Member",
    "ModuleContext",
    "Outcome",
    "Placement",
    "Progress",
    "Records",
    "Result",
    "Setting",
    "Sizes",
    "Table",
    "Tables",
    "Work",
    "commands",
    "decode_name",
    "encode_name",
    "expect_vid",
    "info_of",
    "unsafe",
]
