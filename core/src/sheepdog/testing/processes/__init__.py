"""Real processes for tests: sheep, coordination services and network namespaces."""
