"""Maps the cluster's errors to error numbers."""

from __future__ import annotations

import errno
import os

from sheepdog.api import (
    Halted,
    InvalidParameters,
    KeyMissing,
    ReadOnlyObject,
    SheepdogError,
    StoreFull,
    TagNotFound,
    TransportError,
    VdiExists,
    VdiLocked,
    VdiNotFound,
)

# A replica node is out of memory; all vids are in use; the certificate does not permit the request.
_RESULTS = {0x12: errno.ENOMEM, 0x13: errno.ENOSPC, 0xD0: errno.EACCES}

_CLASSES: tuple[tuple[type[SheepdogError], int], ...] = (
    (StoreFull, errno.ENOSPC),
    (ReadOnlyObject, errno.EROFS),
    (VdiLocked, errno.EBUSY),
    (VdiNotFound, errno.ENOENT),
    (TagNotFound, errno.ENOENT),
    (VdiExists, errno.EEXIST),
    (InvalidParameters, errno.EINVAL),
    (Halted, errno.EHOSTDOWN),
    (KeyMissing, errno.ENOKEY),
    (TransportError, errno.ETIMEDOUT),
)


def refusal(number: int) -> OSError:
    """The error with that number."""
    return OSError(number, os.strerror(number))


def errno_of(error: SheepdogError) -> int:
    """The error number for this error; EIO only if no more specific one applies."""
    for kind, number in _CLASSES:
        if isinstance(error, kind):
            return number
    return _RESULTS.get(error.result, errno.EIO)
