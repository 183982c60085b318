"""The catalogue: which volumes exist, and every change to that.

``vdi`` creates, snapshots, finds and deletes volumes; ``commands``, ``locks`` and ``attributes`` answer the other
management requests. ``interface`` is what open volumes see of the catalogue.

The catalogue keeps its records in objects, which it reaches through ``interfaces.Objects``.
"""
