"""Reads the directories of stopped nodes for ``dog store``. Nothing here changes them, or needs a cluster.

``node.StoppedNode`` finds the shards of one node, ``checking`` verifies them, and ``volumes`` puts volumes together
from one or several nodes.
"""
