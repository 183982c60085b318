"""What a backup program reads from the cluster's settings, and what it records there."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping

from sheepdog.client import orders
from sheepdog.client.ownership import read_ownership
from sheepdog.client.states import VolumeStates
from sheepdog.client.volume_state import VolumeState
from sheepdog.model import labels
from sheepdog.model.ownership import OWNERSHIP
from sheepdog.model.protection import LastGood
from sheepdog.model.schedule import is_pattern as is_pattern
from sheepdog.model.settings import BACKED_UP, IDENTITY, LABELS, REPOSITORY, SCHEDULE, Change
from sheepdog.toolkit.volume_info import encode_name


def repository_at(states: VolumeStates, location: str) -> str:
    """The id of the repository that the cluster last used at this location; empty if it has used none."""
    return orders.settings(states.call, REPOSITORY).get(_key(location), (0, ""))[1] or ""


def record_repository(states: VolumeStates, location: str, identity: str) -> None:
    """Records in the cluster that the repository with this id is at the location."""
    orders.change_settings(states.call, [Change(REPOSITORY, _key(location), identity)])


def _key(location: str) -> bytes:
    return hashlib.sha256(os.fsencode(location)).hexdigest().encode()


def record_backup(states: VolumeStates, identities: Iterable[str], time_s: float, place: str) -> None:
    """Records for health reports that the volumes with these ids have a backup of that time in ``place``."""
    states.record(BACKED_UP, dict.fromkeys(identities, LastGood(time_s, f"to {place}")))


def identity_of(states: VolumeStates, name: str) -> str:
    """The id of the volume with this name; empty if there is no such volume, or it has no id yet."""
    return orders.settings(states.call, IDENTITY).get(encode_name(name), (0, ""))[1] or ""


def with_labels(states: VolumeStates, names: Iterable[str], wanted: Mapping[str, str]) -> list[str]:
    """Those of the volumes that have all the wanted labels."""
    settings = states.settings()
    return [name for name in names if labels.matches(labels.unpack(settings.get(name, {}).get(LABELS)), wanted)]


def labels_text(wanted: Mapping[str, str]) -> str:
    """The labels as messages show them."""
    return labels.shown(wanted)


def saved_settings(states: VolumeStates, snapshots: Iterable[VolumeState]) -> dict[str, dict[str, str]]:
    """By volume, the texts that a backup keeps: the settings, and what a tenant has made of it and of the snapshots."""
    found = states.settings()
    for name, ownership in read_ownership(states.call, snapshots).items():
        found.setdefault(name, {})[OWNERSHIP] = ownership.pack()
    return found


def without_schedule(settings: Mapping[str, str]) -> dict[str, str]:
    """The saved settings of a volume, without its snapshot schedule."""
    return {subject: text for subject, text in settings.items() if subject != SCHEDULE}
