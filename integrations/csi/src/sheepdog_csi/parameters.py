"""Reads the parameters of a StorageClass or VolumeAttributesClass, the passphrase of a Secret, and sizes."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from grpc import StatusCode

from sheepdog.client.management import Snapshot, Volume
from sheepdog.encryption.passphrases import passphrase_bytes
from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model import rates
from sheepdog.model.disk_classes import class_name
from sheepdog.model.labels import LABEL_BYTES_MAX
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.sizes import parse_size
from sheepdog_csi.calls import Refusal
from sheepdog_csi.protocol import Message

MiB = 1 << 20
DEFAULT_BYTES = 1024 * MiB
PASSPHRASE = "passphrase"

_RESERVED = "csi.storage.k8s.io/"  # the sidecars add these keys
_LABELS = {"namespace": f"{_RESERVED}pvc/namespace", "claim": f"{_RESERVED}pvc/name"}
_TRUTH = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


@dataclass(frozen=True, slots=True)
class Parameters:
    """What the caller has asked for. ``None``, an empty text and a size of 0 leave the choice to the cluster."""

    redundancy: str = ""
    object_bytes: int = 0
    encrypted: bool = False
    disk_class: str | None = None
    iops: int | None = None
    bandwidth: int | None = None
    burst_s: float | None = None
    write_back: bool | None = None

    def difference(self, stored: Volume | Snapshot) -> str:
        """What the volume or snapshot has in place of a parameter that cannot change; empty if it fits."""
        if self.redundancy not in ("", stored.redundancy):
            return f"has the redundancy {stored.redundancy}"
        if self.object_bytes not in (0, stored.object_bytes):
            return f"has objects of {stored.object_bytes // MiB} MiB"
        if self.encrypted != stored.encrypted:
            return "is encrypted" if stored.encrypted else "is not encrypted"
        return ""


def _truth(text: str) -> bool | None:
    return _TRUTH.get(text.lower())


def _redundancy(text: str) -> str | None:
    try:
        return str(CopyPolicy.parse(text))
    except ConfigError:
        return None


def _iops(text: str) -> int | None:
    iops = rates.parse_iops(text)
    return None if iops is None or iops > rates.PER_SECOND_MAX else iops


def _in_bytes(parse: Callable[[str], int | None]) -> Callable[[str], int | None]:
    """The parser also understands the units of Kubernetes, such as ``Mi``."""
    return lambda text: parse(re.sub(r"(?i)(?<=[kmgt]i)\b", "B", text))


def _burst(text: str) -> float | None:
    seconds = rates.parse_seconds(text)
    return seconds if seconds and rates.BURST_S_MIN <= seconds <= rates.BURST_S_MAX else None


# Each key has its field, a parser that returns None for an invalid value, and a description of the valid ones.
_Keys = dict[str, tuple[str, Callable[[str], object], str]]
_MUTABLE: _Keys = {
    "diskClass": ("disk_class", class_name, "the name of a disk class"),
    "iops": ("iops", _iops, "requests per second, such as 5000, or none"),
    "bandwidth": ("bandwidth", _in_bytes(rates.parse_bandwidth), "bytes per second, such as 200M, or none"),
    "burst": ("burst_s", _burst, "a time from 10ms to 24h"),
    "writeBack": ("write_back", _truth, "true or false"),
}
_ALL: _Keys = {
    "redundancy": ("redundancy", _redundancy, "a number of replicas, such as 3, or an erasure code, such as 4:2"),
    "objectSize": ("object_bytes", _in_bytes(parse_size), "a size, such as 16M"),
    "encrypted": ("encrypted", _truth, "true or false"),
    **_MUTABLE,
}


def _fields(given: Mapping[str, str], keys: _Keys) -> dict[str, Any]:  # Any: each field has its own type
    known, found = {key.lower(): row for key, row in keys.items()}, {}
    for key, text in sorted(given.items()):
        if key.startswith(_RESERVED):
            continue
        if key.lower() not in known:
            allowed = f"use {', '.join(keys)}" if keys else "there are none"
            raise InvalidParameters(f"the parameter {key!r:.60} is not supported here; {allowed}")
        field, parse, expected = known[key.lower()]
        found[field] = parse(text.strip())
        if found[field] is None:
            raise InvalidParameters(f"the parameter {key} must be {expected}, not {text!r:.60}")
    return found


def parameters_of(fixed: Mapping[str, str], mutable: Mapping[str, str]) -> Parameters:
    """The mutable parameters override the others.

    :raises InvalidParameters: a key is unknown, or a value is invalid.
    """
    return Parameters(**_fields(fixed, _ALL) | _fields(mutable, _MUTABLE))


def refuse_parameters(given: Mapping[str, str]) -> None:
    """:raises InvalidParameters: a call that takes no parameters has some."""
    _fields(given, {})


def labels_of(given: Mapping[str, str]) -> dict[str, str]:
    """The labels that tell an operator which claim a volume belongs to."""
    return {label: given[key][: LABEL_BYTES_MAX - len(label) - 1] for label, key in _LABELS.items() if key in given}


def passphrase_of(secrets: Mapping[str, str], which: str) -> bytes:
    """The passphrase, without the white space around it, as ``dog`` reads it from a file.

    :param which: the kind of secret that a StorageClass must name for this call.
    :raises InvalidParameters: there is none.
    """
    if not secrets.get(PASSPHRASE, "").strip():
        raise InvalidParameters(
            f"an encrypted volume needs a Secret with the key {PASSPHRASE!r}; name it in the StorageClass as "
            f"{_RESERVED}{which}-secret-name and {_RESERVED}{which}-secret-namespace"
        )
    try:
        return passphrase_bytes(secrets[PASSPHRASE], "the Secret")
    except ConfigError as error:
        raise InvalidParameters(str(error)) from None


def size_in(wanted: Message, *, least_bytes: int = 0, default_bytes: int = DEFAULT_BYTES) -> int:
    """The smallest size in a capacity range that has ``least_bytes``, rounded up to whole MiB.

    :raises Refusal: OUT_OF_RANGE, because the range has no such size.
    """
    required, limit = wanted.required_bytes, wanted.limit_bytes
    if min(required, limit) < 0:
        raise InvalidParameters("a size cannot be negative")
    required = required or min(default_bytes, limit // MiB * MiB if limit else default_bytes)
    size_bytes: int = -(-max(required, least_bytes, MiB) // MiB) * MiB
    if limit and size_bytes > limit:
        raise Refusal(StatusCode.OUT_OF_RANGE, f"the volume needs {size_bytes} bytes, and the limit is {limit}")
    return size_bytes


def is_in(size_bytes: int, wanted: Message) -> bool:
    """Whether the size lies in a capacity range."""
    return bool(wanted.required_bytes <= size_bytes <= (wanted.limit_bytes or size_bytes))
