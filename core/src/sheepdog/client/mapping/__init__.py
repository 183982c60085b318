"""Only the entry by which ``sheepdog_map.edges.units`` migrates the systemd units of mapped volumes."""
