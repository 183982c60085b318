"""Makes every store look like the default one, also ``plain``, ``tree`` and those of other plugins.

``adapter`` declines what such a store lacks, ``checksums`` verifies it, ``replica_log`` makes its small writes durable
with one flush, and ``journaled`` logs all changes of any store (``-j``).
"""
