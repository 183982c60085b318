"""Reads what a Cinder volume type asks for: its extra specs, and its QoS specs for the back end."""

from __future__ import annotations

from dataclasses import dataclass

from cinder import exception
from cinder.volume import volume_types

REDUNDANCY = "sheepdog:redundancy"
WRITE_BACK = "sheepdog:write_back"
_IOPS, _BANDWIDTH = "total_iops_sec", "total_bytes_sec"
_TRUTH = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


@dataclass(frozen=True, slots=True)
class Specs:
    """An empty ``redundancy`` is the default of the cluster, and a limit of 0 is none."""

    redundancy: str = ""
    write_back: bool = False
    iops: int = 0
    bandwidth: int = 0


def specs_of(type_id: str | None) -> Specs:
    """Returns what the volume type with that id asks for.

    :raises exception.InvalidVolumeType: it asks for something that Sheepdog does not do.
    """
    if type_id is None:
        return Specs()
    extra = volume_types.get_volume_type_extra_specs(type_id)
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    limits = qos["specs"] if qos and qos["consumer"] in ("back-end", "both") else {}
    unknown = {key for key in extra if key.startswith("sheepdog:")} - {REDUNDANCY, WRITE_BACK}
    if qos and qos["consumer"] == "back-end":  # with "both", the hypervisor enforces the others
        unknown |= limits.keys() - {_IOPS, _BANDWIDTH}
    if unknown:
        known = ", ".join((REDUNDANCY, WRITE_BACK, _IOPS, _BANDWIDTH))
        raise exception.InvalidVolumeType(reason=f"Sheepdog does not support {min(unknown)}; it supports {known}")
    write_back = _TRUTH.get(extra.get(WRITE_BACK, "false").lower().removeprefix("<is>").strip())
    if write_back is None:
        raise exception.InvalidVolumeType(reason=f"{WRITE_BACK} must be true or false")
    return Specs(extra.get(REDUNDANCY, "").strip(), write_back, _limit(limits, _IOPS), _limit(limits, _BANDWIDTH))


def _limit(limits: dict[str, str], key: str) -> int:
    text = str(limits.get(key, 0)).strip()
    if not (text.isascii() and text.isdecimal()):
        raise exception.InvalidVolumeType(reason=f"the QoS spec {key} must be a whole number, not {text!r}")
    return int(text)
