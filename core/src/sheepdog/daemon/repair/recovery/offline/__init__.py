"""Puts volumes together from the directories of stopped nodes, for ``dog store``. Nothing here changes them.

``ages`` orders the directories, ``choice`` finds the newest versions of an object with the node's own search,
``stripes`` resolves interrupted writes with the node's own rollback, and ``volumes`` reads the result.
"""
