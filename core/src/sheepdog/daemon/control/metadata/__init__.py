"""The cluster's replicated tables: what operators and jobs have set, and no inode has room for.

``settings`` is what the other packages use, and ``ordered`` keeps the copy of this node. docs/internals/metadata.md has
the design.
"""
