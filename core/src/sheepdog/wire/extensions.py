"""The opcodes that this project adds to the classic protocol.

They lie in 0xd0..0xfc, on which the original may crash (see ``client.connection``); 0xf0 is in ``remote_volumes``. All
are peer operations with the internal protocol version; those from 0xe0 on use the object variant.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct

OWN_OPCODES = 0xD0  # from here on

COMPARE = 0xE0  # the primary of oid compares all its shards and repairs the wrong ones (daemon/repair/scrub/repair.py)
# Asks a replica node about the integrity of shard ec_index of oid. A body is the SHA-1 that a correct shard has.
INSPECT = 0xE2
FORWARD_CREATE = 0xE1  # a gateway asks the object's primary; fields as CREATE_AND_WRITE_OBJ
FORWARD_WRITE = 0xE3  # as WRITE_OBJ
FORWARD_REMOVE = 0xE4  # as REMOVE_OBJ
FORWARD_DECREF = 0xE5  # as DECREF_OBJ (ref variant)
# Turns bytes into zeros that need no space (data/objects/discards.py). With the flag COW, a gateway sends it to the
# primary of oid, and cow_oid is the length. Without it, the primary sends it to a replica node, and data_length is.
DISCARD = 0xE6
# Resync: the primary of oid gives all replica nodes the same version. offset 1: shards may differ; 0: some are missing.
SETTLE = 0xE7
# A gateway asks the primary for the write lease of oid; cow_oid: its number for the lease (data/objects/leases.py).
LEND = 0xF1
RECALL = 0xF2  # the primary of oid revokes the write lease
LOW_WATER = 0xE8  # tail: every change of the sender with a smaller number is complete
REPAIR = 0xE9  # the primary of oid makes the replica at placement index ec_index match the majority

# See daemon/data/requests/fencing.py. The variant has the sending node and the number of a fence.
HELLO = 0xD4  # the first request on a connection between sheep; it names the node that connected
FENCE = 0xD5  # a gateway asks a primary to wait until all earlier requests of other nodes have arrived, or never can
FENCE_ASK = 0xD6  # a primary asks a node for a mark on the connection that carries that node's requests to it
FENCE_MARK = 0xD7  # that mark

# see daemon/data/requests/probes.py
PROBE = 0xF3  # answered at once, in any status; the body is padding
# The receiver probes the node that the body begins with. AGAIN: that failed. Otherwise the answer lists the members of
# the cluster in which the receiver serves; the first byte of the variant is 1 if the receiver is excluded itself.
PROBE_BACK = 0xF4

SCRUB = (
    0xD3  # asked by dog; variant: the action (u32) and a rate (u32, MB/s); answer: a CBOR map (daemon/repair/scrub/)
)
VOLUME_ORDER = 0xD8  # asked by dog: a CBOR map, so is the answer (daemon/control/catalog/commands.py)
VOLUME_USERS = 0xD9  # between sheep; oid: a vid; answer: a CBOR list of the volume's users on that node, as text
# asked by dog; body: vids (u32) whose inodes it could not read; answer: a CBOR map (catalog/unavailable_volumes.py)
VOLUMES_AWAY = 0xDA
# Asked by dog; variant: VID_RANGE; answer: a VOLUME_HEADER for each volume in it, in any order. Some may be missing, of
# which dog reads the inodes (daemon/control/admin/headers.py).
VOLUME_HEADERS = 0xDB
VOLUME_HEADERS_HERE = 0xDC  # between sheep; body: vids (u32) whose primary is asked; the same answer
VID_RANGE = Struct("<II")  # the first and the last vid
# The counts of the volume's own and of its inherited objects, the owner of its first object, and its inode header.
VOLUME_HEADER = Struct("<III572s")
COUNTS_UNKNOWN = 0xFFFFFFFF  # of a hypervolume, whose map is a tree
# Asked by dog, as DRIVER_STATUS. The body is a CBOR list of the driver's old server (null to add a server), its new
# server, and padding that makes room for the answer. The answer is a CBOR map with ``servers`` or an ``error`` text.
DRIVER_REPLACE = 0xDF
# The primary of oid has a replica node create its shard as a copy of that of cow_oid (daemon/data/objects/copying.py).
COPY_SHARD = 0xDD
HEALTH = 0xDE  # asked by dog, of any sheep in any status; answer: a CBOR map (daemon/control/admin/health.py)
START_REFUSED = 0xF5  # from a sheep that refuses its directories; body: a CBOR map (daemon/control/cluster/refusals.py)
ACCESS = 0xF6  # asked by dog, of any sheep in any status; CBOR maps (daemon/control/admin/access.py)
CACHE_FLUSH = 0xF7  # a node makes its cached writes durable (daemon/data/objects/flushes.py)
THIN = 0xF8  # the variant begins with a ThinOrder; answer: a CBOR map (daemon/control/admin/conversion.py)
CHANGED_RANGES = 0xF9  # where two data objects may differ (daemon/data/objects/changed_ranges.py)
VOLUME_SPACE = 0xFA  # the space that volumes really take; variant: SPACE_VARIANT (daemon/control/admin/space.py)
SPACE_VARIANT = Struct("<B3xI")  # a SpaceOrder and its number
# Between sheep; offset: an AttachmentStep, oid: the position to reach first, cow_oid: a vid
# (daemon/control/catalog/attachments.py)
ATTACHMENTS = 0xFB
CENSUS = 0xFC  # between sheep, in any status; CBOR maps (daemon/repair/census/service.py)
DRIVER_STATUS = 0xD2  # asked by dog, of any sheep in any status; answer: a CBOR map (daemon/control/admin/info.py)

# The variant of GET_OBJ_LIST between sheep. A request has the first wanted object, and whether a partial list is
# acceptable. An answer has the first object that did not fit, whether there is such an object, and whether the node may
# lack objects for other reasons than the last membership change. The original leaves all fields zero.
OBJECT_PAGE = Struct("<QBB")

# Flag of WRITE_PEER for an erasure-coded shard: the data is zeros that need no space.
DISCARDS = 0x0800

# Flag of READ_PEER to a node that is not the primary: it answers AGAIN unless its replica is as good as the primary's.
# Only in thin clusters.
IF_CURRENT = 0x0800
# Flag of GET_HASH and of READ_PEER for recovery: zeros are neither hashed nor sent (wire/without_zeros.py). The last
# u32 of the answer's variant is then 1.
WITHOUT_ZEROS = 0x1000

# Flag of READ_PEER for recovery, never with WITHOUT_ZEROS: the requesting node verifies the data. If the last u32 of
# the answer's variant is not 0, it is the summary of the checksums, and the sending node has not verified the data.
ASKER_COMPARES = 0x2000

# Flag of READ_PEER for recovery, never with the two above: the answer lists the hashes of all blocks
# (recovery/transfer/differences.py), and the last u32 of its variant is 1.
# For an erasure-coded shard it lists fingerprints (recovery/transfer/fingerprints.py); the offset names their field.
BLOCK_HASHES = 0x4000
# Together with BLOCK_HASHES: the node hashes the data that is on its disk, even if it is corrupt.
AS_STORED = 0x8000

# flag of CREATE_AND_WRITE_PEER: the shard gets all its space, although the cluster is thin
RESERVES = 0x1000
# Flag of CREATE_AND_WRITE_PEER: the shard is its stale version of tgt_epoch with the extents of the body
# (wire/without_zeros.py). Only for a node that has answered with fingerprints.
PATCHES = 0x2000
# Flag of CREATE_AND_WRITE_PEER, only in thin clusters: the node answers AGAIN if it has the replica, or if another
# operation on the object is in progress (daemon/data/objects/direct_creations.py).
ONLY_NEW = 0x4000

# The first byte of the variant of a REPAIR_REPLICA answer, if the replica was already correct when it was checked.
REPAIR_NEEDLESS = 1
# The answer has the last clean epoch (recovery/records/versions.py). Its body is a CBOR map with that epoch of
# each former member.
RECOVERY_POINT = 0xEA
STRIP_STATE = 0xEB  # which change of oid has an undo record, and is the change cow_oid known to be complete?
STRIP_DECIDE = 0xEC  # the change cow_oid of oid is kept (tgt_epoch 1) or rolled back (0)
STRIP_WRITE = 0xEE  # as WRITE_PEER, for several ranges of one shard at once (daemon/data/objects/striped.py)
STRIP_HELLO = 0xEF  # announces shard changes whose sequence numbers share the upper half of cow_oid; tail: as LOW_WATER
FORWARD_READ = 0xED  # a gateway asks the object's primary for bytes that must be computed from shards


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
