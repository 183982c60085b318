"""The daemon, package by package.

``process.py`` starts the process, ``sheep.py`` constructs all parts and connects them, and ``control_plane.py``
assembles the control plane. The packages lie in four wings, each with a docstring that says what it contains: ``data``,
``control``, ``repair`` and ``edges``. docs/internals/architecture.md says which package may use which.

Below them all are ``state.py`` and ``vdi_table.py`` (what a sheep knows), ``interfaces.py`` and ``identity.py`` (what
packages need from each other) and ``config.py`` (the command line).
"""
