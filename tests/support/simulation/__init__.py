"""A whole cluster in one process and in virtual time, with clients and workloads."""
