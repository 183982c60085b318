"""``dog cluster``: the cluster as a whole."""
