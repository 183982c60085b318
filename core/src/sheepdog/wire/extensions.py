"""Opcodes of our own, spoken only between sheep of this project.

They lie in 0xd0..0xfc, on which the original may crash (see ``client.connection``); 0xf0 is in ``remote_volumes``. All
are peer operations with the internal protocol version; those from 0xe0 on use the object variant.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct

OWN_OPCODES = 0xD0  # from here on

COMPARE = 0xE0  # the primary of oid compares all shards of it and repairs those that are wrong (daemon/repair.py)
# what the holder knows of shard ec_index of oid; with a body: the shard is right if that is its SHA-1
INSPECT = 0xE2
FORWARD_CREATE = 0xE1  # a gateway asks the object's primary; fields as CREATE_AND_WRITE_OBJ
FORWARD_WRITE = 0xE3  # as WRITE_OBJ
FORWARD_REMOVE = 0xE4  # as REMOVE_OBJ
FORWARD_DECREF = 0xE5  # as DECREF_OBJ (ref variant)
# bytes become zeros that need no space (daemon/objects/discards.py). With the flag COW a gateway asks the primary of
# oid, and cow_oid says how many; without it the primary tells a holder of a copy, and the length does
DISCARD = 0xE6
# the primary of oid gives every holder the same version; offset 1: shards may differ, 0: some are missing
SETTLE = 0xE7
# Holder number ec_index wants to put the changes of oid in order itself; cow_oid: its number for that
# (daemon/objects/leases.py)
LEND = 0xF1
RECALL = 0xF2  # the primary of oid wants to do so again
LOW_WATER = 0xE8  # tail: every change of the sender with a smaller number is complete
REPAIR = 0xE9  # the primary of oid brings the copy of its holder number ec_index in line with the majority

# see daemon/fencing.py; variant: the node that speaks, and the number of a fence
HELLO = 0xD4  # the first request of a connection between sheep: who made it
FENCE = 0xD5  # a gateway asks a primary: whatever others sent to it before now has arrived, or never will
FENCE_ASK = 0xD6  # a primary asks for a mark over the connection that our requests to it come by
FENCE_MARK = 0xD7  # that mark

# see daemon/requests/probes.py
PROBE = 0xF3  # answered at once, in any status; the body is padding
# The receiver probes the node that the body begins with. AGAIN: that failed. Otherwise the answer lists the members of
# the cluster in which the receiver serves; the first byte of the variant is 1 if the receiver is excluded itself.
PROBE_BACK = 0xF4

SCRUB = 0xD3  # asked by dog; variant: what to do (u32) and a rate (u32, MB/s); answer: a CBOR map (daemon/scrub.py)
VOLUME_ORDER = 0xD8  # asked by dog: a CBOR map, so is the answer (daemon/catalog/commands.py)
VOLUME_USERS = 0xD9  # between sheep; oid: a vid; answer: a CBOR list of who has it open there, as text
# asked by dog; body: vids (u32) whose inodes it could not read; answer: a CBOR map (catalog/unavailable_volumes.py)
VOLUMES_AWAY = 0xDA
# Asked by dog; variant: VID_RANGE; answer: a VOLUME_HEADER for each volume in it, in any order. Some may be missing, of
# which dog reads the inodes (daemon/admin/headers.py).
VOLUME_HEADERS = 0xDB
VOLUME_HEADERS_HERE = 0xDC  # between sheep; body: vids (u32) whose primary is asked; the same answer
VID_RANGE = Struct("<II")  # the first and the last vid
# objects of its own, objects of its ancestors, whose the first one is, the fields of the inode's header
VOLUME_HEADER = Struct("<III572s")
COUNTS_UNKNOWN = 0xFFFFFFFF  # of a hypervolume, whose map is a tree
# asked by dog, as DRIVER_STATUS; body: a CBOR list of two servers of the driver, old (null: new is one more) and
# new, and of bytes that make room for the answer: a CBOR map with ``servers`` or ``error``, in words
DRIVER_REPLACE = 0xDF
# the primary of oid tells a holder: its shard is to begin as that of cow_oid (daemon/objects/copying.py, which has the
# fields)
COPY_SHARD = 0xDD
HEALTH = 0xDE  # asked by dog, of any sheep in any status; answer: a CBOR map (daemon/admin/health.py)
START_REFUSED = 0xF5  # from a sheep that refuses its directories; body: a CBOR map (daemon/cluster/refusals.py)
ACCESS = 0xF6  # asked by dog, of any sheep in any status; CBOR maps (daemon/admin/access.py)
CACHE_FLUSH = 0xF7  # a node makes its cached writes durable (daemon/objects/flushes.py)
THIN = 0xF8  # the variant begins with a ThinOrder; answer: a CBOR map (daemon/admin/conversion.py)
CHANGED_RANGES = 0xF9  # where two data objects may differ (daemon/objects/changed_ranges.py)
VOLUME_SPACE = 0xFA  # the space that volumes really take; variant: SPACE_VARIANT (daemon/admin/space.py)
SPACE_VARIANT = Struct("<B3xI")  # a SpaceOrder and its number
# Between sheep; offset: an AttachmentStep, oid: the position to reach first, cow_oid: a vid
# (daemon/catalog/attachments.py)
ATTACHMENTS = 0xFB
CENSUS = 0xFC  # between sheep, in any status; CBOR maps (daemon/census/service.py)
DRIVER_STATUS = 0xD2  # asked by dog, of any sheep in any status; answer: a CBOR map, see daemon/session.py

# variant of GET_OBJ_LIST between sheep: the first object that is wanted, and whether a part will do. Of its answer: the
# first object that did not fit, and whether there is one; whether something that belongs there may be missing for other
# reasons than the last change of members. The original leaves all of it zero, and a sheep of 0.1.0 the last one.
OBJECT_PAGE = Struct("<QBB")

# flag of a WRITE_PEER of a strip: the data is zeros that need no space
DISCARDS = 0x0800

# Flag of READ_PEER to a node that is not the primary: it answers AGAIN unless its replica is as good as the primary's.
# Only in thin clusters, because releases up to 1.1.0 would answer from any replica.
IF_CURRENT = 0x0800
# Flag of GET_HASH and of READ_PEER for recovery: zeros do not count (daemon/storage/held.py), and are not sent
# (wire/without_zeros.py). The last u32 of the answer's variant is 1 then. Sheep of 0.1.0 leave it 0, as they answer the
# question without the flag.
WITHOUT_ZEROS = 0x1000

# Flag of READ_PEER for recovery, never with that one: who asks compares the bytes with their checksums. Where the last
# u32 of the answer's variant is not 0, it is the summary of these, and nobody has looked at the bytes.
ASKER_COMPARES = 0x2000

# Flag of READ_PEER for recovery, never with the two above: the answer lists the hashes of all blocks
# (daemon/recovery/differences.py), and the last u32 of its variant is 1. Releases up to 1.1.0 send data instead.
# For an erasure-coded shard it lists fingerprints (daemon/recovery/fingerprints.py), and the offset names their field.
BLOCK_HASHES = 0x4000
# With that flag: of what is on the disk, even if it is corrupt.
AS_STORED = 0x8000

# flag of CREATE_AND_WRITE_PEER: the shard gets all its space, although the cluster is thin
RESERVES = 0x1000
# Flag of CREATE_AND_WRITE_PEER: the shard is its stale version of tgt_epoch with the extents of the body
# (wire/without_zeros.py). Only for a node that has answered with fingerprints.
PATCHES = 0x2000
# Flag of CREATE_AND_WRITE_PEER, only in thin clusters: the node answers AGAIN if it has the replica, or if something
# else is going on with the object (daemon/objects/direct_creations.py).
ONLY_NEW = 0x4000

# first byte of the variant of a REPAIR_REPLICA answer: the copy was right by the time it was looked at
REPAIR_NEEDLESS = 1
# answer: the last epoch of which everybody has everything (daemon/recovery/versions.py); body: a CBOR map, the last
# such epoch of each former member
RECOVERY_POINT = 0xEA
STRIP_STATE = 0xEB  # which change of the strip of oid is on record; cow_oid: a change, is it known to be complete?
STRIP_DECIDE = 0xEC  # the change cow_oid of oid stays (tgt_epoch 1) or is taken back (0)
STRIP_WRITE = 0xEE  # as WRITE_PEER, several pieces of one strip at once (daemon/striped.py)
STRIP_HELLO = 0xEF  # changes of strips with the upper half of the number cow_oid will come; tail: as LOW_WATER
FORWARD_READ = 0xED  # a gateway asks the object's primary for bytes that must be computed from strips


class AttachmentStep(IntEnum):
    """What an ATTACHMENTS request asks for."""

    STORE = 1  # the node has applied and stored the settings
    FENCE = 2  # the changes of the volume that were sent to the node have ended, or never arrive
    HOSTS = 3  # answer: a CBOR list of [vid, host] for the clients that have a volume open through the node
    PORTALS = 4  # answer: a CBOR list of the addresses at which the node serves NVMe


class SpaceOrder(IntEnum):
    """What a VOLUME_SPACE request asks for."""

    VOLUMES = 0  # the figures of all volumes; the number says how many milliseconds to wait for new ones
    VOLUMES_HERE = 1  # the same between sheep: the receiver measures, and does not forward the request
    SHARDS = 2  # the sizes of the receiver's shards; the number is the epoch


class ThinOrder(IntEnum):
    """What a THIN request asks for."""

    PROBE = 0  # whether the node knows thin clusters
    STATUS = 1  # whether the cluster is thin, and how many objects the node has still to move
    CONVERT = 2
