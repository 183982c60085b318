"""Real processes for tests: sheep, coordination services, network namespaces and virtual machines."""
