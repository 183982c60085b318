"""``dog node``: single sheep and their disks."""
