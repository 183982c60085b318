"""The names of the store plugins that released clusters record, and what they mean in a thin cluster."""

PACKS_STORE = "packs"
"""The store of thin clusters."""
CLASSIC_STORES = ("plain", "tree")
"""A thin cluster that names one of these opens ``PACKS_STORE``, which takes over any object files that are left."""
PACKS_MISSING = "The store plugin 'packs' is not installed; try: pip install sheepdog-store-packs"
