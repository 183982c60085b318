"""Finds the blocks in which shards differ, fetches them, and applies the ``patch``."""
