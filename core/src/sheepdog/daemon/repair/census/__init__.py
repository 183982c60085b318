"""Counts which of the objects that volumes refer to the members really store (docs/internals/census.md).

Every storage node keeps an ``inventory`` of its shards. The oldest member has a copy of all of them (``stored``), reads
the block maps (``references``), and compares the two (``counting``). ``service.Censuses`` is what other packages use.
"""
