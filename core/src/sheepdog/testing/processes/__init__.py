"""Real processes for tests: sheep, coordination services, network namespaces and virtual machines."""

from sheepdog._moved import keep_old_paths

keep_old_paths(__name__, {"packs": ":sheepdog_store_packs.testing"})
