"""Every error that crosses a module boundary.

Each class defines its result code on the wire, its exit code on the command line, and whether a retry can help. Callers
decide by class, never by message::

    SheepdogError
    ├── ConfigError                 what the operator asked for cannot be done
    │   └── PluginError
    │       ├── PluginMissing       nothing is installed under that name
    │       ├── PluginAmbiguous     two distributions claim the name
    │       ├── PluginBroken        installed, but its import fails (a library is missing)
    │       └── PluginIncompatible  written for another plugin API
    ├── ProtocolError               malformed data from a peer; its connection is closed
    ├── ClusterError                the cluster driver
    │   ├── ClusterUnavailable      the coordination service does not answer
    │   ├── SessionLost             the other members have seen, or will see, this node's Left
    │   ├── JoinRefused
    │   └── PayloadTooLarge
    ├── StoreError                  the object store
    │   ├── ObjectNotFound          it does not exist
    │   ├── ObjectAbsent            it may exist, on hosts or disks that are away
    │   ├── ObjectExists
    │   ├── StoreFull
    │   ├── StoreDeviceError        a disk is failing or gone
    │   ├── ShardCorrupt            the bytes are not those that were stored
    │   └── StoreBusy               transient, for example out of file descriptors
    ├── RequestError                a request was understood and refused (one class, any result code)
    │   ├── InvalidParameters, VdiNotFound, TagNotFound, VdiExists, VdiLocked, ReadOnlyObject, Halted, KeyMissing
    │   ├── Throttled               an I/O limit has held it for too long
    │   └── NotAttached             a VdiLocked: the volume is restricted to other hosts
    └── TransportError              a connection cannot be made, or it broke
        └── NotTrusted              the peer answers, but cannot prove the required identity
            └── Revoked             its certificate is revoked

The result codes are those of the wire protocol (docs/reference/wire-protocol.md#result-codes). They are repeated here
as plain numbers because this module is in a layer below ``sheepdog.wire``. A test checks that the two agree.
"""

from __future__ import annotations

from typing import ClassVar


class SheepdogError(Exception):
    """The base class of all Sheepdog errors."""

    result: int = 0x06  # SYSTEM_ERROR
    """The result code that the wire carries for it."""

    exit_code: ClassVar[int] = 1
    """The exit code of a command that fails with it."""

    retryable: ClassVar[bool] = False
    """Whether a retry can succeed."""

    unwritten: int = 0
    """The id of the object that could not be written, if that was the cause."""

    objects: tuple[int, ...] = ()
    """The ids of the objects that the failed request needed, if they are known."""

    absent: str = ""
    """Names the hosts or disks that are away and may have the data. The message ends with it."""


class ConfigError(SheepdogError):
    """What the operator asked for cannot be done; the message says what to change."""

    result = 0x05


class PluginError(ConfigError):
    """A plugin cannot be used."""


class PluginMissing(PluginError):
    """No installed distribution offers a plugin of that name."""


class PluginAmbiguous(PluginError):
    """Two installed distributions offer a plugin of that name."""


class PluginBroken(PluginError):
    """The plugin is installed but cannot be imported, usually because a library is missing."""


class PluginIncompatible(PluginError):
    """The plugin was written for another version of the plugin API."""


class ProtocolError(SheepdogError):
    """A peer sent malformed data. Only its connection is closed."""

    result = 0x05
    exit_code = 2


class ClusterError(SheepdogError):
    """The cluster driver could not do what was asked."""

    result = 0x91
    exit_code = 2


class ClusterUnavailable(ClusterError):
    """The coordination service does not answer, or has no quorum. Retrying later can help."""

    retryable = True


class SessionLost(ClusterError):
    """The other members have seen, or will see, this node's ``Left``. Stop serving, then join again."""

    retryable = True


class JoinRefused(ClusterError):
    """The members refuse this node. The message gives the reason for the log."""

    result = 0x18


class PayloadTooLarge(ClusterError):
    """A broadcast payload is above the limit of the contract. Nothing was sent."""

    result = 0x05


class StoreError(SheepdogError):
    """The object store could not do what was asked."""

    result = 0x03


class ObjectNotFound(StoreError):
    """The object does not exist: in this store, or, if the cluster was asked, anywhere."""

    result = 0x02


class ObjectAbsent(StoreError):
    """The object is out of reach for now: hosts or disks that may have it are away (since API 1.6).

    Nothing may be concluded about its existence or its content. ``absent`` names those hosts. The request can succeed
    when they are back, or when the operator has given them up.
    """


class ObjectExists(StoreError):
    """The object exists already."""

    result = 0x8E


class StoreFull(StoreError):
    """The disk is full; nothing was written. Retrying helps after space was freed."""

    result = 0x15


class StoreDeviceError(StoreError):
    """A disk is failing or its directory is gone. ``path`` names the disk when it is known."""

    def __init__(self, message: str, *, path: str | None = None) -> None:
        super().__init__(message)
        self.path = path


class ShardCorrupt(StoreError):
    """The data differs from what was stored, and must not be used. Other nodes may have a good copy.

    :param index: as in ``ShardKey``.
    :param epoch: that of a stale version, or ``None`` for the live shard.
    """

    def __init__(self, oid: int, index: int, reason: str, *, epoch: int | None = None) -> None:
        where = "" if index < 0 else f" shard={index}"
        stale = "" if epoch is None else f" (marked stale at epoch={epoch})"
        super().__init__(f"oid={oid:016x}{where}{stale} is corrupt: {reason}")
        self.oid = oid
        self.index = index
        self.reason = reason
        self.epoch = epoch


class StoreBusy(StoreError):
    """A transient local shortage (file descriptors, memory). Retryable at once."""

    result = 0x86
    retryable = True


class StoreDamaged(StoreBusy):
    """A disk has found a damaged file, and refuses calls until the node has determined which shards are lost."""


class RequestError(SheepdogError):
    """A request was refused with a result code. ``result`` is that code."""

    def __init__(self, message: str = "", *, result: int | None = None) -> None:
        super().__init__(message)
        if result is not None:
            self.result = result


class InvalidParameters(RequestError):
    """The request is invalid, or refers to a range outside the volume."""

    result = 0x05


class VdiNotFound(RequestError):
    """There is no volume of that name."""

    result = 0x08


class TagNotFound(RequestError):
    """The volume has no such snapshot."""

    result = 0x0E


class VdiExists(RequestError):
    """There is a volume of that name already."""

    result = 0x04


class VdiLocked(RequestError):
    """Another client has the volume open or locked."""

    result = 0x07


class NotAttached(VdiLocked):
    """The volume is restricted, and not attached to the client's host."""

    result = 0xD2


class ReadOnlyObject(RequestError):
    """Snapshots cannot be changed."""

    result = 0x1A


class Halted(RequestError):
    """The cluster is strict, and has too few nodes to accept writes."""

    result = 0x19


class KeyMissing(RequestError):
    """The volume is encrypted, and the node has no key or must not show this client the plain text."""

    result = 0xD1


class Throttled(RequestError):
    """The volume's I/O limit has held the request for too long. Nothing was done; repeat it."""

    result = 0x8F
    retryable = True


class TransportError(SheepdogError):
    """A connection cannot be made, or it broke."""

    result = 0x86
    exit_code = 2
    retryable = True


class NotTrusted(TransportError):
    """The peer cannot prove the required identity."""

    retryable = False


class Revoked(NotTrusted):
    """The peer has shown a certificate that is revoked (since API 1.6)."""
