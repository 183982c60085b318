"""What finds and restores missing or damaged shards: ``disks``, ``census``, ``scrub`` and ``recovery``."""
