"""Implementations of the contracts in memory, with faults on demand."""
