"""The disks of this node: the local store with its undo log, and the base directory.

The control plane uses ``backend.LocalBackend``, and the data path ``shards.Shards``. A process opens its disks with
``opening.LocalStores``. This package may import ``requests`` (for counters) and ``runtime``.
"""
