"""The cluster's replicated tables: what operators and jobs have set, and no inode has room for.

``settings`` is what the other packages use. ``ordered`` keeps the tables in a cluster that has the feature
``metadata``, and ``compat.release_1_2.merged_settings`` until then. docs/internals/metadata.md has the design.
"""
