"""A Container Storage Interface driver for Sheepdog (docs/kubernetes.md)."""
