"""OPEN_VOLUME gives a remote client the same access to volumes that a front end inside the sheep has.

Requests reuse the fields of the object variant: ``ec_index`` is the action, ``tgt_epoch`` is the
number of the open volume, ``oid`` an offset in it and ``cow_oid`` a length, both in bytes.

======= ================================== =======================================================================
action  more fields                        answer
======= ================================== =======================================================================
OPEN    body: name, tag and who opens it,  variant: OPENED. The volume is open until CLOSE, or the end of the
        256 bytes each; ``oid``: the id    connection
        of a snapshot or 0; ``copies``:
        READ_ONLY, AS_STORED, or both;
        ``cow_oid``: 0, or the vid of an
        earlier OPEN, which beats the name
READ    offset; room for the data          the data
WRITE   offset, body
ZERO    offset, length; ``copies``: 1 if
        the space may be given back
FLUSH
EXTENTS offset, length; room for entries   body: EXTENT after EXTENT from the offset on, as many as there is room for
REFRESH                                    variant: OPENED, as the cluster has the volume now
CLOSE
======= ================================== =======================================================================
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct

OPEN_VOLUME = 0xF0  # the original has no such opcode, and answers INVALID_PARMS

FIELD_BYTES = 256  # of the name, the tag and the user, each padded with NUL

OPENED = Struct("<IIQB")  # number of the open volume, vid, size in bytes, log2 of the object size
EXTENT = Struct("<QQ")  # bytes, and 1 if they may be data

READ_ONLY = 1
AS_STORED = 2  # opens an encrypted volume as its raw LUKS2 image, for which the sheep needs no key

DATA_BYTES_MAX = 4 << 20  # of one READ or WRITE


class Action(IntEnum):
    """The operation that an OPEN_VOLUME request asks for."""

    OPEN = 1
    READ = 2
    WRITE = 3
    ZERO = 4
    FLUSH = 5
    EXTENTS = 6
    REFRESH = 7
    CLOSE = 8
