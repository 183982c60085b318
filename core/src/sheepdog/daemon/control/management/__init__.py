"""The sheep's side of the management API (``sheepdog.management``): the commands that ``catalog.commands`` lacks.

``listing`` describes volumes and snapshots, ``creation`` makes and grows them, and ``status`` reports nodes, health and
jobs. Every command passes ``tenants``, which applies the ``terms`` of a scope, and its quota from ``holdings``.
``channel`` lets front ends send commands without a connection, and ``orders`` offers them the interface of
``Orders`` on top. ``control_plane.Control`` constructs all of them.
"""
