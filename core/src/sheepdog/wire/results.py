"""Result codes of responses, the strings that dog prints for them, and the errors they become.

See docs/reference/wire-protocol.md#result-codes.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Self

from sheepdog import errors


class Result(IntEnum):
    """Result codes, each with the string that dog prints for it, if it has one."""

    text: str

    def __new__(cls, code: int, text: str = "") -> Self:
        result = int.__new__(cls, code)
        result._value_, result.text = code, text
        return result

    SUCCESS = 0x00, "Success"
    UNKNOWN = 0x01, "Unknown error"
    NO_OBJ = 0x02, "No object found"
    EIO = 0x03, "I/O error"
    VDI_EXIST = 0x04, "VDI exists already"
    INVALID_PARMS = 0x05, "Invalid parameters"
    SYSTEM_ERROR = 0x06, "System error"
    VDI_LOCKED = 0x07, "VDI is already locked"
    NO_VDI = 0x08, "No VDI found"
    NO_BASE_VDI = 0x09, "No base VDI found"
    VDI_READ = 0x0A, "Failed to read from requested VDI"
    VDI_WRITE = 0x0B, "Failed to write to requested VDI"
    BASE_VDI_READ = 0x0C, "Failed to read from base VDI"
    BASE_VDI_WRITE = 0x0D, "Failed to write to base VDI"
    NO_TAG = 0x0E, "Failed to find requested tag"
    STARTUP = 0x0F, "System is still booting"
    VDI_NOT_LOCKED = 0x10, "VDI is not locked"
    SHUTDOWN = 0x11, "System is shutting down"
    NO_MEM = 0x12, "Out of memory on server"
    FULL_VDI = 0x13, "Maximum number of VDIs reached"
    VER_MISMATCH = 0x14, "Protocol version mismatch"
    NO_SPACE = 0x15, "Server has no space for new objects"
    WAIT_FOR_FORMAT = 0x16, "Waiting for cluster to be formatted"
    WAIT_FOR_JOIN = 0x17, "Waiting for other nodes to join cluster"
    JOIN_FAILED = 0x18, "Node has failed to join cluster"
    HALT = 0x19, "IO has halted as there are not enough living nodes"
    READONLY = 0x1A, "Object is read-only"
    INODE_INVALIDATED = 0x1D, "Inode object is invalidated"
    OLD_NODE_VER = 0x81, "Request has an old epoch"
    NEW_NODE_VER = 0x82, "Request has a new epoch"
    NOT_FORMATTED = 0x83, "Cluster has not been formatted"
    INVALID_CTIME = 0x84, "Creation times differ"
    INVALID_EPOCH = 0x85, "Invalid epoch"
    NETWORK_ERROR = 0x86, "Network error between sheep"
    NO_CACHE = 0x87, "No cache object found"
    BUFFER_SMALL = 0x88, "The buffer is too small"
    FORCE_RECOVER = 0x89, "Cluster is running/halted and cannot be force recovered"
    NO_STORE = 0x8A, "Targeted backend store is not found"
    NO_SUPPORT = 0x8B, "Operation is not supported"
    NODE_IN_RECOVERY = 0x8C, "Targeted node is in recovery"
    KILLED = 0x8D, "Node is killed"
    OID_EXIST = 0x8E, "Object ID exists already"
    AGAIN = 0x8F, "Ask to try again"
    STALE_OBJ = 0x90, "Object may be stale"
    CLUSTER_ERROR = 0x91, "Cluster driver error"
    VDI_NOT_EMPTY = 0x92
    NOT_FOUND = 0x93
    INCOMPLETE = 0x94
    COLLECTING_CINFO = 0x95
    GATEWAY_MODE = 0x97, "Targeted node is gateway mode"
    INVALID_VNODES_STRATEGY = 0x98, "Invalid cluster vnodes strategy"
    NO_CHECKPOINT_ENTRY = 0x99
    NOT_PERMITTED = 0xD0, "The certificate does not permit this"  # ours; sent only to clients with a certificate
    # ours; sent only to clients that use OPEN_VOLUME
    KEY_MISSING = 0xD1, "VDI is encrypted, and this sheep has no key for it, or only for TLS and its own host"
    # ours; only for changes of volumes that were attached
    NOT_ATTACHED = 0xD2, "VDI is not attached to this host; see 'dog vdi attachments'"
    QUOTA_EXCEEDED = 0xD3, "The quota is exceeded"  # ours; only for management commands with a scope


_TEXT: dict[int, str] = {result: result.text for result in Result}


def describe(code: int) -> str:
    """The string that dog prints for a result code."""
    return _TEXT.get(code) or f"Invalid error code {code:x}"


_ERRORS: dict[int, Callable[[str], errors.SheepdogError]] = {
    Result.NO_OBJ: errors.ObjectNotFound,
    Result.EIO: errors.StoreError,
    Result.VDI_EXIST: errors.VdiExists,
    Result.INVALID_PARMS: errors.InvalidParameters,
    Result.VDI_LOCKED: errors.VdiLocked,
    Result.NO_VDI: errors.VdiNotFound,
    Result.NO_TAG: errors.TagNotFound,
    Result.NO_SPACE: errors.StoreFull,
    Result.JOIN_FAILED: errors.JoinRefused,
    Result.HALT: errors.Halted,
    Result.READONLY: errors.ReadOnlyObject,
    Result.NETWORK_ERROR: errors.TransportError,
    Result.OID_EXIST: errors.ObjectExists,
    Result.CLUSTER_ERROR: errors.ClusterError,
    Result.KEY_MISSING: errors.KeyMissing,
    Result.NOT_ATTACHED: errors.NotAttached,
}


LACKS_DATA: frozenset[int] = frozenset({Result.EIO, Result.NO_OBJ, Result.VDI_READ, Result.HALT, Result.SYSTEM_ERROR})
"""The results of a request for which too few of an object's nodes are there, among other causes."""


def typed_error(error: errors.SheepdogError) -> errors.SheepdogError:
    """The same error in the class of its result code, or as ``ObjectAbsent`` if it names hosts that are away."""
    is_absent = error.absent and error.result in (Result.EIO, Result.NO_OBJ, Result.VDI_READ)
    typed = errors.ObjectAbsent(str(error)) if is_absent else error_for(error.result, str(error))
    typed.absent, typed.objects, typed.unwritten = error.absent, error.objects, error.unwritten
    return typed


def error_for(code: int, message: str = "") -> errors.SheepdogError:
    """The error that a result code stands for; its ``result`` is ``code``.

    :param code: anything but SUCCESS.
    :param message: defaults to the string of ``describe``.
    """
    text = message or describe(code)
    return _ERRORS[code](text) if code in _ERRORS else errors.RequestError(text, result=int(code))
