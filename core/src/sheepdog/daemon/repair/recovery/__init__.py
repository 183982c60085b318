"""Fetches the shards that belong to this node and are missing, and marks stale those that do not belong here.

Other packages use ``recovery.Recovery``. ``state.py`` says whether a replica is served, and ``transfer/patch.py`` how
its blocks are stored. This package may import ``objects`` and the layers below it.
"""
