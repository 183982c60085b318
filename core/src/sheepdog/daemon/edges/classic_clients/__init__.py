"""Serves the clients of the classic protocol: QEMU's old driver, tgt, and the commands of ``dog`` that use its opcodes.

``control_requests`` and ``object_requests`` register the opcodes. Such clients read and write inodes themselves, so
``header_writes``, ``pending_tags``, ``map_writes`` and ``inode_coherence`` keep the catalogue in step with them. Guests
that use a front end, such as NBD, never pass this code.
"""
