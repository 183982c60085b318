"""What the cluster knows of whole hosts: their records, capacity, disk classes and votes."""
