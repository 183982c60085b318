"""Plans, paces and completes the recovery of one node, and cleans up after it."""
