"""Mirrors of volumes in another cluster (docs/mirror.md).

* ``mirrors``: ``Mirror`` brings the mirrors of some volumes up to date;
* ``transfer``: sends the changed data of one volume;
* ``notes``: the records in which both clusters say which snapshots they share;
* ``promotion``: lists mirrors, and turns them into ordinary volumes;
* ``commands``: ``dog vdi mirror``.
"""
