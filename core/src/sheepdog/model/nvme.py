"""The names and secrets by which NVMe hosts and volumes know each other (docs/nvme.md)."""

from __future__ import annotations

import base64
import re
import zlib
from dataclasses import dataclass, field
from functools import lru_cache
from uuid import UUID, uuid5

from sheepdog.errors import InvalidParameters

NQN_BYTES_MAX = 223
UUID_NQN = "nqn.2014-08.org.nvmexpress:uuid:"  # the form for a name without a registered domain

_NQN = re.compile(r"nqn\.\d{4}-\d\d\.[^\s,]+", re.ASCII)
_SECRET = re.compile(r"DHHC-1:0([0-3]):([A-Za-z0-9+/]+=*):")
_KEY_BYTES = (32, 48, 64)
_VOLUMES = UUID("6f1d3c0a-52b7-4c8e-9a41-d07be2c59f13")  # hosts store the names that derive from it: never change it


def is_nqn(host: str) -> bool:
    """Whether a host is given by an NVMe Qualified Name, which may still be invalid, and not by an address."""
    return host[:4].lower() == "nqn." and host[4:8].isdecimal()


def is_valid_nqn(text: str) -> bool:
    """Whether the text is exactly an NQN that can be attached. No address is one."""
    return bool(_NQN.fullmatch(text)) and text.isprintable() and len(text.encode()) <= NQN_BYTES_MAX


def checked_nqn(text: str) -> str:
    """Returns a host's NQN without the white space around it. NQNs are compared exactly, with their letter case.

    :raises InvalidParameters: it is not an NQN.
    """
    nqn = text.strip()
    if not is_valid_nqn(nqn):
        raise InvalidParameters(
            f"{text!r:.60} is not an NQN: it starts like nqn.2014-08.org.example, and has at most {NQN_BYTES_MAX} "
            "bytes without spaces or commas; the host has its NQN in /etc/nvme/hostnqn"
        )
    return nqn


@lru_cache(maxsize=16_384)  # each connection of a host needs the UUIDs of all its volumes
def volume_uuid(ctime: int, identity: str) -> UUID:
    """The UUID of a volume's subsystem and namespace, from the cluster's creation time and the volume's stable id."""
    return uuid5(_VOLUMES, f"{ctime:016x}:{identity}")


def subsystem_nqn(volume: UUID) -> str:
    """The NQN of the NVMe subsystem that presents the volume with this UUID."""
    return f"{UUID_NQN}{volume}"


@dataclass(frozen=True, slots=True)
class ChapSecret:
    """A secret for DH-HMAC-CHAP."""

    key: bytes = field(repr=False)
    """The 32, 48 or 64 bytes of the secret."""
    transform: int = 0
    """The hash that binds the key to an NQN: 1 to 3 for SHA-256, SHA-384 and SHA-512, or 0 for none."""

    @classmethod
    def parse(cls, text: str) -> ChapSecret:
        """Parses what ``nvme gen-dhchap-key`` prints.

        :raises InvalidParameters: it is not such a secret. The message does not quote the text.
        """
        match = _SECRET.fullmatch(text.strip())
        if match is None:
            raise InvalidParameters("a secret has the form DHHC-1:00:BASE64: as 'nvme gen-dhchap-key' prints it")
        try:
            data = base64.b64decode(match[2])
        except ValueError:
            data = b""
        key, check = data[:-4], int.from_bytes(data[-4:], "little")
        if len(key) not in _KEY_BYTES or zlib.crc32(key) != check:
            raise InvalidParameters("the secret has a wrong length or checksum; copy it again")
        return cls(key, int(match[1]))

    def pack(self) -> str:
        """Returns the text that ``parse`` reads."""
        data = self.key + zlib.crc32(self.key).to_bytes(4, "little")
        return f"DHHC-1:{self.transform:02}:{base64.b64encode(data).decode()}:"


@dataclass(frozen=True, slots=True)
class HostSecrets:
    """The secrets of one NVMe host."""

    host: ChapSecret
    """The host proves its NQN with it."""
    controller: ChapSecret | None = None
    """The nodes prove themselves to the host with it, if the host asks them to."""

    @classmethod
    def parse(cls, text: str) -> HostSecrets:
        """Parses the host's secret, which the controller's may follow after white space.

        :raises InvalidParameters: the text has anything else, or the two secrets are equal.
        """
        words = text.split()
        if not 1 <= len(words) <= 2:
            raise InvalidParameters("give the secret of the host, and optionally that of the controller after it")
        secrets = [ChapSecret.parse(word) for word in words]
        if len({secret.key for secret in secrets}) < len(secrets):
            raise InvalidParameters("the secrets of the host and of the controller must differ")
        return cls(*secrets)

    def pack(self) -> str:
        """Returns the text that ``parse`` reads."""
        return " ".join(secret.pack() for secret in (self.host, self.controller) if secret is not None)
