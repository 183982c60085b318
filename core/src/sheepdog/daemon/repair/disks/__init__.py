"""Disks that leave and return: ``manager`` decides, ``bay`` opens and closes the store, ``lost_writes`` refuses."""
