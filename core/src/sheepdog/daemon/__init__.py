"""The running sheep, package by package.

``process.py`` starts the process; ``sheep.py`` makes every part and hands it to whoever needs it; ``control.py`` puts
the control plane together.

Each package has a docstring that says what lives there. A package uses those that are listed after it, never
one before it: ``admin``, ``census``, ``scrub``, ``recovery``, ``volume_io``, ``objects``, ``catalog``, ``storage``,
``cluster``, ``requests``, ``runtime``. Below them all are ``state.py`` and ``vdi_table.py`` (what a sheep knows),
``interfaces.py`` (what packages need from each other) and ``config.py`` (the command line).
"""
