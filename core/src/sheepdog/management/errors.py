"""The errors of the management API that ``sheepdog.errors`` does not have."""

from __future__ import annotations

from sheepdog.errors import ConfigError, RequestError, SheepdogError, VdiLocked
from sheepdog.wire.results import Result, typed_error

OLDER = "the sheep is older than this program; update it first"


class SheepTooOld(ConfigError):
    """The sheep runs a release that does not know the operation. Nothing was done."""

    def __init__(self) -> None:
        super().__init__(OLDER)


class MemberTooOld(RequestError):
    """A member runs a release that does not support the operation, or the upgrade is not finished. See the message."""

    result = Result.NO_SUPPORT


class NotFound(RequestError):
    """There is no such label, schedule, token or job."""

    result = Result.NO_OBJ
    exit_code = 5


class NameTaken(RequestError):
    """A token of that name exists."""

    result = Result.OID_EXIST
    exit_code = 3


class NotPermitted(RequestError):
    """The caller's certificate or scope does not allow the operation."""

    result = Result.NOT_PERMITTED


class QuotaExceeded(RequestError):
    """The volumes, snapshots and trash of the caller's scope would exceed its quota or its share."""

    result = Result.QUOTA_EXCEEDED


class Changed(RequestError):
    """Another operation changed the object after the caller had looked at it. Nothing was done."""

    result = Result.AGAIN
    retryable = True


class Unsafe(RequestError):
    """The operation on a host would endanger data or the quorum. The message says why. Nothing was done."""

    result = Result.HALT


class Incomplete(VdiLocked):
    """A restore, import or mirror is filling the volume."""


class AttachmentConflict(VdiLocked):
    """The present attachments of the volume exclude the request. The message names their hosts."""


class Unrestricted(RequestError):
    """Every host may write to the volume, so no host can be detached from it."""

    result = Result.VDI_NOT_LOCKED


class FencingIncomplete(RequestError):
    """The change is recorded, but writes of a revoked host may still be applied. Repeat the call."""

    result = Result.AGAIN
    retryable = True


class JobFailed(RequestError):
    """The awaited job has failed or was cancelled. The message says why, and ``get_job`` returns its state."""

    result = Result.EIO


_BY_RESULT: dict[int, type[RequestError]] = {
    error.result: error for error in (MemberTooOld, NotPermitted, QuotaExceeded, Changed, Unrestricted)
}


def typed(refusal: SheepdogError) -> SheepdogError:
    """Returns the error of the class that the result code stands for, with the same message."""
    kind = _BY_RESULT.get(refusal.result)
    error = typed_error(refusal) if kind is None else kind(str(refusal))
    error.unwritten = refusal.unwritten
    return error
