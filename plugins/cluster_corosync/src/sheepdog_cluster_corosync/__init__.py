"""Cluster driver on Corosync: ``sheep -c corosync[:GROUP][,timeout=MS][,netns=PATH]``."""

from __future__ import annotations

from sheepdog.api import ClusterDriver, hookimpl
from sheepdog_cluster_corosync.options import CorosyncOptions

__all__ = ["SHEEPDOG_API", "CorosyncOptions", "sheepdog_cluster_driver"]

SHEEPDOG_API = (1, 0)


@hookimpl
def sheepdog_cluster_driver(options: str) -> ClusterDriver:
    """A driver for the cluster that ``options`` (the text after ``corosync:``) names. Nothing is opened yet.

    :raises ConfigError: the options cannot be understood.
    """
    parsed = CorosyncOptions.parse(options)
    from sheepdog_cluster_corosync.driver import CorosyncDriver  # imported late: it loads the async libraries

    return CorosyncDriver(parsed)
