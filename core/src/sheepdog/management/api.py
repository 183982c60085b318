"""The class that has all operations."""

from __future__ import annotations

from sheepdog.management.attachments import AttachmentOperations
from sheepdog.management.cluster import ClusterOperations
from sheepdog.management.details import DetailOperations
from sheepdog.management.hosts import HostOperations
from sheepdog.management.jobs import JobOperations
from sheepdog.management.moves import MoveOperations
from sheepdog.management.nvme import NvmeOperations
from sheepdog.management.schedules import ScheduleOperations
from sheepdog.management.snapshots import SnapshotOperations
from sheepdog.management.tokens import TokenOperations
from sheepdog.management.trash import TrashOperations
from sheepdog.management.volume_settings import SettingOperations


class Management(
    DetailOperations,
    SnapshotOperations,
    SettingOperations,
    MoveOperations,
    AttachmentOperations,
    NvmeOperations,
    ScheduleOperations,
    ClusterOperations,
    HostOperations,
    JobOperations,
    TokenOperations,
    TrashOperations,
):
    """The management API over any channel. A front end uses ``Management(context.commands, scope)``.

    A cancelled operation may have been carried out. With a restricted scope, other volumes do not seem to exist, and
    operations on the whole cluster raise ``NotPermitted``.
    """
