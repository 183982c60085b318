"""Runs the cluster's long work, and records how each job has ended. docs/internals/metadata.md has the design."""
