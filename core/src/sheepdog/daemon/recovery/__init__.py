"""Fetches the shards that belong to this node and are missing, and marks stale those that do not belong here.

Other packages use ``recovery.Recovery``. ``fetch.py`` finds a missing shard, and ``missing.py`` stores it. This package
may import ``objects`` and the layers below it.
"""
