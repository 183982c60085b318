"""Building blocks for plugins: the file store, connections, certificates, the group log and session, stripes.

Plugins get them from ``sheepdog.api``, never from here. Uses ``contracts``, ``model`` and ``errors``.
"""
