"""Reads the directory of one stopped node for ``dog store``. Nothing here changes it, or needs a cluster.

``node.StoppedNode`` finds the shards and replays the logs into an ``overlay``, and ``checking`` verifies them.
``recovery.offline`` puts volumes together from several nodes.
"""
