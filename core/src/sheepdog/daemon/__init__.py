"""The daemon, package by package.

``process.py`` starts the process, ``sheep.py`` constructs all parts and connects them, and ``control.py`` assembles the
control plane.

Each package's docstring says what it contains. A package may use only those that are listed after it: ``compat``,
``modules``, ``management``, ``admin``, ``census``, ``scrub``, ``recovery``, ``volume_io``, ``objects``, ``catalog``,
``storage``, ``jobs``, ``metadata``, ``cluster``, ``requests``, ``runtime``. Below them all are ``state.py`` and
``vdi_table.py`` (what a sheep knows), ``interfaces.py`` (what packages need from each other) and ``config.py`` (the
command line).
"""
