"""Compares the stored shards with their checksums and with those on other nodes, and repairs what is wrong.

Other packages use ``scrub.Scrubber`` (a pass over everything), ``repair.Repairs`` (one object) and
``damage.DamageWatch`` (the store's own files). This package may import ``recovery`` and the layers below it, because a
repair copies an intact replica in the same way.
"""
