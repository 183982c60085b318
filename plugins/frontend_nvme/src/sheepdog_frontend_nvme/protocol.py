"""Commands and their statuses, as the NVMe Base and NVM Command Set specifications define them, and our limits."""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import NamedTuple

KiB = 1024

DISCOVERY_NQN = "nqn.2014-08.org.nvmexpress.discovery"
VERSION = 0x00010400  # 1.4.0
NAMESPACE_ID = 1  # each subsystem has one namespace
ALL_NAMESPACES = 0xFFFFFFFF
ANY_CONTROLLER = 0xFFFF
CONTROLLER_ID_MAX = 0xFFEF

BLOCK_SHIFT = 9
QUEUE_ENTRIES_MAX = 128
TRANSFER_BYTES_MAX = 512 * KiB  # of one command; with the entries, this bounds the memory of a queue
CAPSULE_DATA_BYTES_MAX = 64 * KiB  # a larger write costs a round trip for its data
ADMIN_DATA_BYTES_MAX = 8 * KiB  # the specification fixes it for admin queues
RANGES_MAX = 256  # of one Dataset Management command
RANGE_BLOCKS_MAX = 1 << 21  # advice that keeps a deallocation well below a host's timeout

FABRICS = 0x7F  # the opcode of all fabrics commands, on any queue
TO_CONTROLLER = 1  # the low two bits of an opcode, if the command brings data

# NVM commands. They are plain numbers, because each request compares them.
FLUSH, WRITE, READ, WRITE_ZEROES, DATASET_MANAGEMENT = 0x00, 0x01, 0x02, 0x08, 0x09
FORCE_UNIT_ACCESS = 1 << 30  # in dword 12
DEALLOCATE_ZEROES = 1 << 25  # in dword 12
DEALLOCATE = 1 << 2  # in dword 11

SGL_IN_CAPSULE, SGL_TRANSPORT = 0x01, 0x5A


class Fabrics(IntEnum):
    """The types of fabrics commands."""

    PROPERTY_SET = 0x00
    CONNECT = 0x01
    PROPERTY_GET = 0x04
    AUTHENTICATION_SEND = 0x05
    AUTHENTICATION_RECEIVE = 0x06


class Admin(IntEnum):
    """The opcodes of admin commands."""

    GET_LOG_PAGE = 0x02
    IDENTIFY = 0x06
    ABORT = 0x08
    SET_FEATURES = 0x09
    GET_FEATURES = 0x0A
    ASYNCHRONOUS_EVENT = 0x0C
    KEEP_ALIVE = 0x18


_FINAL = 0x4000  # Do Not Retry


class Status(IntEnum):
    """The status field of a completion without its phase bit: the code, its type, and whether it is final.

    docs/internals/nvme-front-end.md#statuses says what hosts do with each kind.
    """

    INVALID_OPCODE = 0x001 | _FINAL
    INVALID_FIELD = 0x002 | _FINAL
    INTERNAL_ERROR = 0x006
    INVALID_NAMESPACE = 0x00B | _FINAL
    SEQUENCE_ERROR = 0x00C | _FINAL
    SGL_LENGTH_INVALID = 0x00F | _FINAL
    SGL_TYPE_INVALID = 0x011 | _FINAL
    SGL_OFFSET_INVALID = 0x016 | _FINAL
    WRITE_PROTECTED = 0x020 | _FINAL
    TRANSIENT_TRANSPORT_ERROR = 0x022
    OUT_OF_RANGE = 0x080 | _FINAL
    CAPACITY_EXCEEDED = 0x081 | _FINAL
    TOO_MANY_EVENT_REQUESTS = 0x105 | _FINAL
    INVALID_LOG_PAGE = 0x109 | _FINAL
    FEATURE_NOT_SAVEABLE = 0x10D | _FINAL
    FEATURE_NOT_CHANGEABLE = 0x10E | _FINAL
    CONNECT_FORMAT = 0x180 | _FINAL
    CONNECT_BUSY = 0x181
    CONNECT_PARAMETERS = 0x182 | _FINAL
    CONNECT_TOO_LATE = 0x182  # the controller has ended; with Do Not Retry, Linux would give the path up for good
    CONNECT_HOST = 0x184 | _FINAL
    AUTHENTICATION_REQUIRED = 0x191 | _FINAL
    WRITE_FAULT = 0x280 | _FINAL
    PATH_ERROR = 0x300  # a multipath host repeats the command, and chooses its path again


ENTRY = Struct("<BBHI16xQI3xBQII8x")
type Entry = tuple[int, int, int, int, int, int, int, int, int, int]
"""A submission queue entry as ``ENTRY`` unpacks it. The data path uses it in place of ``Command``."""


class Command(NamedTuple):
    """An ``Entry`` with names. ``address``, ``length`` and ``kind`` are its SGL descriptor."""

    opcode: int
    flags: int
    cid: int
    nsid: int
    address: int
    length: int
    kind: int
    dwords10: int  # dwords 10 and 11
    dword12: int
    dword13: int

    @property
    def dword10(self) -> int:
        return self.dwords10 & 0xFFFFFFFF

    @property
    def dword11(self) -> int:
        return self.dwords10 >> 32

    @property
    def fabrics_type(self) -> int:
        return self.nsid & 0xFF


class Refusal(Exception):
    """The command completes with this status and result, and the connection continues."""

    def __init__(self, status: Status, result: int = 0) -> None:
        super().__init__(status.name)
        self.status = status
        self.result = result
