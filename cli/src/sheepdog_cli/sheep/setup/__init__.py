"""``sheep init`` and ``sheep join``: from a bare host to a running member of a cluster."""
