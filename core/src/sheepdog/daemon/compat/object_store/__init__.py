"""Checksums and write logs for stores that have none of their own: ``plain``, ``tree`` and those of other plugins.

``checksums`` verifies such a store, ``replica_log`` makes its small writes durable with one flush, and ``journaled``
logs all changes of any store (``-j``). A node from ``sheep init`` uses none of them, except to import the checksums of
an earlier release.
"""
