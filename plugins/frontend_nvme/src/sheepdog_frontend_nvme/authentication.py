"""The controller's side of DH-HMAC-CHAP, with the null Diffie-Hellman group, and without any I/O.

The host negotiates, the controller sends a challenge, and the host replies with an HMAC of it under its secret. The
host may add a challenge of its own, which the controller answers in its success message. A key exchange would only
protect weak secrets against a listener's guesses, and secrets are at least 32 random bytes.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from enum import IntEnum
from struct import Struct

from sheepdog.api import ChapSecret, HostSecrets

PROTOCOL = 0xE9_01_01  # the security protocol and its two specific fields, as the upper bytes of dword 10

_HASHES = {1: "sha256", 2: "sha384", 3: "sha512"}
_NULL_GROUP = 0
_DH_HMAC_CHAP = 1

# The type and the id of each message.
_NEGOTIATE, _HOST_FAILURE, _FAILURE = (0, 0x00), (0, 0xF0), (0, 0xF1)
_CHALLENGE, _REPLY, _SUCCESS, _HOST_SUCCESS = (1, 0x01), (1, 0x02), (1, 0x03), (1, 0x04)

_COMMON = Struct("<BB2xHBB")  # type, id, transaction, and two bytes that depend on the message
_HEAD = Struct("<BB2xHBxBBHI")  # then hash length, two bytes that depend, length of a key, sequence number
_OFFER = Struct("<BxBB30s30s")  # protocol, the numbers of hashes and of groups, and their lists


class Failure(IntEnum):
    """The explanations of a failure."""

    AUTHENTICATION_FAILED = 1
    PROTOCOL_NOT_USABLE = 2
    SECURE_CHANNEL_NOT_SUPPORTED = 3
    HASH_NOT_USABLE = 4
    GROUP_NOT_USABLE = 5
    INCORRECT_PAYLOAD = 6
    INCORRECT_MESSAGE = 7


class Authentication:
    """The transactions on one queue. A host may start another one at any time."""

    def __init__(self, secrets: HostSecrets, host: str, subsystem: str, random_bytes: Callable[[int], bytes]) -> None:
        """:param random_bytes: must be unpredictable."""
        self._secrets = secrets
        self._host = host.encode()
        self._subsystem = subsystem.encode()
        self._random_bytes = random_bytes
        self._transaction = 0
        self._hash = ""
        self._challenge = b""  # while a reply is awaited
        self._sequence = 0
        self.answer: bytes | None = None
        """The message that the host fetches next."""
        self.proven = False
        """Whether the host has shown that it knows its secret."""
        self.failure: Failure | None = None
        """Once it is set, the connection must end after the answer, if there is one."""

    def receive(self, message: bytes) -> None:
        """Takes a message of the host."""
        if len(message) < _COMMON.size:
            self._fail(Failure.INCORRECT_PAYLOAD)
            return
        kind, number, transaction, secure_channel, offers = _COMMON.unpack_from(message)
        if (kind, number) == _NEGOTIATE:
            self._transaction = transaction
            self._negotiate(secure_channel, message[_COMMON.size :][: offers * _OFFER.size])
        elif (kind, number) == _HOST_FAILURE:
            self.failure, self.answer = Failure.AUTHENTICATION_FAILED, None
        elif transaction != self._transaction:
            self._fail(Failure.INCORRECT_PAYLOAD)
        elif (kind, number) == _REPLY and self._challenge:
            self._check(message)
        elif (kind, number) != _HOST_SUCCESS or not self.proven:
            self._fail(Failure.INCORRECT_MESSAGE)

    def _negotiate(self, secure_channel: int, offers: bytes) -> None:
        whole = offers[: len(offers) - len(offers) % _OFFER.size]
        ours = [offer[1:] for offer in _OFFER.iter_unpack(whole) if offer[0] == _DH_HMAC_CHAP]
        if secure_channel or not ours:
            self._fail(Failure.SECURE_CHANNEL_NOT_SUPPORTED if secure_channel else Failure.PROTOCOL_NOT_USABLE)
            return
        hash_count, group_count, hashes, groups = ours[0]
        # The hash of the secret's transformation comes first, because its result is the key of the HMAC.
        usable = [one for one in (self._secrets.host.transform, *_HASHES) if one and one in hashes[:hash_count]]
        if not usable or _NULL_GROUP not in groups[:group_count]:
            self._fail(Failure.GROUP_NOT_USABLE if usable else Failure.HASH_NOT_USABLE)
            return
        self._hash = _HASHES[usable[0]]
        self._challenge = self._random_bytes(hashlib.new(self._hash).digest_size)
        self._sequence = int.from_bytes(self._random_bytes(4), "little") or 1
        size = len(self._challenge)
        head = _HEAD.pack(*_CHALLENGE, self._transaction, size, usable[0], _NULL_GROUP, 0, self._sequence)
        self.answer = head + self._challenge

    def _check(self, reply: bytes) -> None:
        challenge, self._challenge = self._challenge, b""
        size = len(challenge)
        if len(reply) < _HEAD.size + 2 * size or reply[6] != size:
            self._fail(Failure.INCORRECT_PAYLOAD)
            return
        mutual, _, _, sequence = _HEAD.unpack_from(reply)[4:]
        response, theirs = reply[_HEAD.size :][:size], reply[_HEAD.size + size :][:size]
        expected = self._response(
            self._secrets.host, challenge, self._sequence, b"HostHost", self._host, self._subsystem
        )
        own = self._secrets.controller
        if not hmac.compare_digest(response, expected) or (mutual and (own is None or theirs == challenge)):
            self._fail(Failure.AUTHENTICATION_FAILED)
            return
        self.proven = True
        self.answer = _HEAD.pack(*_SUCCESS, self._transaction, size, bool(mutual), 0, 0, 0)
        if mutual and own is not None:
            self.answer += self._response(own, theirs, sequence, b"Controller", self._subsystem, self._host)

    def _response(
        self, secret: ChapSecret, challenge: bytes, sequence: int, role: bytes, prover: bytes, verifier: bytes
    ) -> bytes:
        key = secret.key
        if secret.transform:
            key = hmac.digest(key, prover + b"NVMe-over-Fabrics", _HASHES[secret.transform])
        numbers = sequence.to_bytes(4, "little") + self._transaction.to_bytes(2, "little") + b"\0"
        return hmac.digest(key, challenge + numbers + role + prover + b"\0" + verifier, self._hash)

    def _fail(self, failure: Failure) -> None:
        self.failure, self._challenge = failure, b""
        self.answer = _COMMON.pack(*_FAILURE, self._transaction, 1, failure)
