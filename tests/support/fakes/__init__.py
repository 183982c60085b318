"""Parts of a node and of its host in memory, with faults on demand."""
