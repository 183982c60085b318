"""The way of a guest's request: ``requests``, ``volume_io``, ``objects`` and ``storage``, on top of ``runtime``."""
