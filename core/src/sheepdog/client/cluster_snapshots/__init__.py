"""Saves the snapshots of a whole cluster in a local directory, in the original's format, and loads them again.

``farm`` is the directory, and ``saving`` fills it. ``loading`` restores a saved state into an empty cluster with the
same VDI ids. ``merging`` restores some volumes into a cluster that has others.
"""
