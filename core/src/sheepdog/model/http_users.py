"""The users of the HTTP service. Their list is stored in a small volume, so that every node can read it.

The volume ``http-users`` holds two copies of the list, each after a header with its length and checksum. A writer
updates the second copy first, so one of the two is always intact. ``dog http user`` changes the list, and front ends
read it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from struct import Struct
from zlib import crc32

from sheepdog.errors import ProtocolError
from sheepdog.model.hosts import from_fields

Buffer = bytes | bytearray | memoryview

VOLUME_NAME = "http-users"
READER = "http"  # the user as which front ends open it
VOLUME_BYTES = 4 * 1024 * 1024
COPY_BYTES = VOLUME_BYTES // 2  # the space for each of the two copies
ACCOUNT_DEFAULT = "s3"

_HEAD = Struct("<8sII")
_MAGIC = b"sdusers1"
HEAD_BYTES = _HEAD.size


@dataclass(frozen=True, slots=True)
class HttpUser:
    """A user of the HTTP service.

    :param name: the unique user name for Swift.
    :param access_key: the unique access key for S3.
    :param secret: the secret for both.
    :param account: the account whose containers the user sees.
    :param read_only: the user may change nothing.
    """

    name: str
    access_key: str
    secret: str
    account: str = ACCOUNT_DEFAULT
    read_only: bool = False

    def __repr__(self) -> str:
        """Omits the secret, because logs and tracebacks show this."""
        return f"HttpUser({self.name!r}, {self.access_key!r}, account={self.account!r}, read_only={self.read_only})"


def pack_users(users: list[HttpUser]) -> bytes:
    """Encodes one copy of the list.

    :raises ValueError: it is too long.
    """
    text = json.dumps([asdict(user) for user in users], separators=(",", ":")).encode()
    if len(text) > COPY_BYTES - HEAD_BYTES:
        raise ValueError(f"{len(users)} users are too many")
    return _HEAD.pack(_MAGIC, len(text), crc32(text)) + text


def packed_bytes(head: Buffer) -> int:
    """The length of the copy that has this header; 0 if nothing was ever written there.

    :raises ProtocolError: the volume contains something else.
    """
    magic, length, _ = _HEAD.unpack_from(head)
    if magic == bytes(8):
        return 0
    if magic != _MAGIC or length > COPY_BYTES - HEAD_BYTES:
        raise ProtocolError(f"volume {VOLUME_NAME} has no list of users")
    return HEAD_BYTES + int(length)


def unpack_users(copy: Buffer) -> list[HttpUser]:
    """Decodes one copy of the list.

    :raises ProtocolError: it is damaged.
    """
    length = packed_bytes(copy)
    if not length:
        return []
    text = bytes(copy[HEAD_BYTES:length])
    if crc32(text) != _HEAD.unpack_from(copy)[2]:
        raise ProtocolError(f"the list of users in volume {VOLUME_NAME} is damaged")
    try:
        return [from_fields(HttpUser, row) for row in json.loads(text)]
    except (ValueError, TypeError, AttributeError) as error:
        raise ProtocolError(f"the list of users in volume {VOLUME_NAME}: {error}") from None
