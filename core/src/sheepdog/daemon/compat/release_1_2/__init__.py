"""Keeps a cluster of release 1.2 or earlier working until its upgrade is finished.

``merged_settings`` and ``known_volumes`` keep the files that the feature ``metadata`` replaces. ``conversion`` makes a
classic cluster thin.
"""
