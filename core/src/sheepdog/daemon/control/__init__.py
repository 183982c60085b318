"""The control plane: what all nodes agree on, and the commands that change it.

``cluster``, ``metadata``, ``jobs`` and ``catalog`` keep that state. ``admin``, ``management`` and ``modules`` serve the
commands.
"""
