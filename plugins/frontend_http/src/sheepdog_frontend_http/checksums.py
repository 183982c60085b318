"""The checksums that S3 stores with an object, and how the checksums of parts are combined."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from functools import cache
from hashlib import sha1, sha256
from typing import Any, Final, Protocol

from sheepdog.api import Buffer
from sheepdog_frontend_http.s3_errors import S3Error

PREFIX: Final = "x-amz-checksum-"
CRCS: Final = {"crc32": ("CRC32", 4), "crc32c": ("CRC32-ISCSI", 4), "crc64nvme": ("CRC64-NVME", 8)}  # model, bytes
KINDS: Final = (*CRCS, "sha1", "sha256")
FULL_OBJECT: Final = "FULL_OBJECT"
COMPOSITE: Final = "COMPOSITE"


class Checksum(Protocol):
    """The interface of hashlib's hash objects."""

    def update(self, data: Buffer, /) -> None:
        """Adds data."""

    def digest(self) -> bytes:
        """The checksum of all data so far."""


@cache
def _model(kind: str) -> Any:  # Any: anycrc has no types
    import anycrc

    return anycrc.Model(CRCS[kind][0])


class _Crc:
    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._value: int = _model(kind).calc(b"")

    def update(self, data: Buffer, /) -> None:
        if len(data):
            self._value = _model(self._kind).calc(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(CRCS[self._kind][1], "big")


def checksum(kind: str) -> Checksum:
    """A new checksum. :param kind: one of ``KINDS``."""
    if kind in CRCS:
        return _Crc(kind)
    return sha1(usedforsecurity=False) if kind == "sha1" else sha256()


def kind_of(name: str) -> str:
    """The kind for a client's name of an algorithm.

    :raises S3Error: the algorithm is not supported.
    """
    if name.lower() not in KINDS:
        raise S3Error("NotImplemented", f"The checksum {name} is not supported: use {', '.join(KINDS).upper()}")
    return name.lower()


def encoded(sums: Mapping[str, Checksum]) -> dict[str, str]:
    """The values by kind, as S3 writes them."""
    return {kind: b64encode(one.digest()).decode() for kind, one in sums.items()}


def type_for(kind: str, wanted: str) -> str:
    """How a multipart upload combines the checksums of its parts. :param wanted: empty for S3's default.

    :raises S3Error: S3 does not define that type for this kind.
    """
    possible = [FULL_OBJECT] if kind == "crc64nvme" else [COMPOSITE, FULL_OBJECT] if kind in CRCS else [COMPOSITE]
    if wanted and wanted.upper() not in possible:
        raise S3Error("InvalidRequest", f"The checksum type of {kind.upper()} must be {' or '.join(possible)}")
    return wanted.upper() or possible[0]


def of_parts(kind: str, type_: str, parts: Sequence[tuple[str, int]]) -> str:
    """The checksum of an object. :param parts: (checksum, size) of each."""
    if type_ == COMPOSITE:
        whole = checksum(kind)
        whole.update(b"".join(b64decode(value) for value, _ in parts))
        return f"{b64encode(whole.digest()).decode()}-{len(parts)}"
    crc = _model(kind).calc(b"")
    for value, size in parts:
        crc = _model(kind).combine(crc, int.from_bytes(b64decode(value), "big"), size)
    return b64encode(crc.to_bytes(CRCS[kind][1], "big")).decode()


def type_of(sums: Mapping[str, str]) -> str:
    """The type of an object's checksums."""
    return COMPOSITE if any("-" in value for value in sums.values()) else FULL_OBJECT


def as_headers(sums: Mapping[str, str], *, typed: bool = True) -> list[tuple[str, str]]:
    """Checksums by kind as the headers of an answer."""
    shown = [(PREFIX + kind, value) for kind, value in sums.items()]
    return [*shown, (PREFIX + "type", type_of(sums))] if sums and typed else shown


def as_elements(sums: Mapping[str, str], *, typed: bool = True) -> list[tuple[str, str]]:
    """Checksums by kind as the elements of an answer."""
    shown = [(f"Checksum{kind.upper()}", value) for kind, value in sums.items()]
    return [*shown, ("ChecksumType", type_of(sums))] if sums and typed else shown
