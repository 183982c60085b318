"""Compares what is stored with its checksums and with the other holders, and repairs what is wrong.

From outside: ``scrub.Scrubber`` (a pass over everything), ``repair.Repairs`` (one object) and ``damage.DamageWatch``
(the store's own files).
May use ``recovery`` and the rooms below it, since a repair brings a good copy the same way.
"""
