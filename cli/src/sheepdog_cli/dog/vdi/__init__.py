"""``dog vdi``: volumes and their snapshots."""
