"""The disks of this node: the local store with its undo log, and the base directory.

The control plane uses ``backend.LocalBackend``, and the data path ``shards.Shards``. A process opens its disks with
``edges.opening``. This package may import ``requests`` (for counters) and ``runtime``.

A change passes these layers from the top:

* ``shards`` decides what runs on the event loop, and ``shard_queues`` orders the rest for each shard.
* ``local_store`` passes each call to the log or to the *engine*, which is the store that a plugin supplies.
* The log (``write_log``, ``small_writes``) saves the old bytes of a *coded* change, which is a change of an
  erasure-coded shard, so that it can be rolled back (``undo_memory``). It appends to a ``journal``.

Two kinds of marks occur here. Recovery's *marks* name the objects whose replicas may differ after a crash, and must be
durable before the data is (``recovery.records.notes``). A primary's *low-water mark* says which of its changes are
complete. An *exchange* replaces the whole content of a shard with a staged one, and keeps the old content for a
rollback.
"""
