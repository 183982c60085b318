"""The file of ``dog cluster settings``: the tokens, attachments and schedules of a cluster, as JSON."""

from __future__ import annotations

import json
import os
import stat
import time
from dataclasses import asdict, dataclass
from typing import Any

from sheepdog.errors import ConfigError, InvalidParameters, SheepdogError
from sheepdog.management.base import volume_name
from sheepdog.model.attachments import Attachments, TenantHosts, canonical_host
from sheepdog.model.schedule import refusal, unpack_schedule
from sheepdog.model.setting_texts import check_requested
from sheepdog.model.settings import SCHEDULE, TASK, TOKEN, TOTAL_BYTES_MAX, Change
from sheepdog.toolkit.textfiles import write_text

FORMAT, VERSION = "sheepdog-settings", 1
BYTES_MAX = 8 * TOTAL_BYTES_MAX  # names and texts grow with escapes and indentation
SECTIONS = {TOKEN: "tokens", SCHEDULE: "snapshot_schedules", TASK: "command_schedules"}
PRIVATE = 0o600


@dataclass(frozen=True, slots=True)
class Saved:
    """The content of a file.

    :param cluster: the time at which the cluster was formatted, in hexadecimal, which tells clusters apart.
    :param texts: by a subject of ``SECTIONS`` and a name, the text of the setting. A token has only its digest.
    :param attachments: by the name of the volume.
    :param tenants: by the name of the volume, the part of its attachments that a tenant has made.
    """

    cluster: str
    time: float
    texts: dict[str, dict[str, str]]
    attachments: dict[str, Attachments]
    tenants: dict[str, TenantHosts]


def write(path: str, saved: Saved) -> None:
    """Replaces the file atomically by one that only its owner can read.

    :raises ConfigError: it cannot be written. Its directory is not made, because it may be a missing mount.
    """
    target = os.path.realpath(path)
    if not os.path.isdir(os.path.dirname(target)):
        raise ConfigError(f"the directory of {path} does not exist")
    if os.path.exists(path) and not os.path.isfile(path):
        raise ConfigError(f"{path} is not a regular file")
    document: dict[str, object] = {"format": FORMAT, "version": VERSION, "cluster": saved.cluster, "time": saved.time}
    for subject, section in SECTIONS.items():
        document[section] = {name: json.loads(text) for name, text in saved.texts[subject].items()}
    document["attachments"] = {
        name: {"hosts": its.hosts, "shared": its.shared} for name, its in saved.attachments.items()
    }
    document["tenants"] = {name: asdict(its) for name, its in saved.tenants.items()}
    write_text(target, json.dumps(document, indent=2) + "\n", mode=PRIVATE)


def is_open_to_all(path: str) -> bool:
    """Whether every user can write to the file."""
    found = os.stat(path)
    return stat.S_ISREG(found.st_mode) and bool(found.st_mode & stat.S_IWOTH)


def read(path: str) -> Saved:
    """Reads the file, and checks each entry as the cluster would.

    :raises ConfigError: it cannot be read, or something in it is invalid. The message never quotes a digest.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(BYTES_MAX + 1)
        document = json.loads(data) if len(data) <= BYTES_MAX else None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not complete and valid JSON: {error}") from None
    if not isinstance(document, dict) or document.get("format") != FORMAT:
        raise ConfigError(f"{path} was not written by 'dog cluster settings save'")
    if document.get("version") != VERSION:
        raise ConfigError(f"{path} has the format version {document.get('version')!r:.20}; use a newer dog")
    place = "its header"
    try:
        saved = Saved(str(document["cluster"]), float(document["time"]), {one: {} for one in SECTIONS}, {}, {})
        time.localtime(saved.time)  # raises unless it is a date
        for subject, section in SECTIONS.items():
            place = section
            for name, fields in document[section].items():
                place = f"{name!r:.80} in {section}"
                saved.texts[subject][name] = _checked_text(subject, name, fields)
        place = "attachments"
        for name, fields in document[place].items():
            place = f"{name!r:.80} in attachments"
            saved.attachments[name] = _checked_attachments(name, fields)
        place = "tenants"
        for name, fields in document.get(place, {}).items():
            place = f"{name!r:.80} in tenants"
            saved.tenants[name] = _checked_tenant(saved.attachments[name], fields)
    except SheepdogError, ValueError, TypeError, LookupError, AttributeError, OverflowError, OSError:
        raise ConfigError(f"{path} is damaged at {place}; correct that, or use an earlier copy") from None
    return saved


def _checked_text(subject: str, name: str, fields: object) -> str:
    text = json.dumps(fields, ensure_ascii=subject == TOKEN, separators=(",", ":"))
    check_requested(Change(subject, volume_name(name), text))
    if subject == TASK and (reason := refusal(unpack_schedule(text).command)):
        raise InvalidParameters(reason)
    return text


def _checked_attachments(name: str, fields: Any) -> Attachments:  # Any: a JSON value
    volume_name(name)
    if not isinstance(fields["hosts"], list) or not isinstance(fields["shared"], bool):
        raise TypeError
    found = Attachments()
    for host in fields["hosts"]:
        found = found.with_host(canonical_host(host), shared=fields["shared"])
    return found


def _checked_tenant(attachments: Attachments, fields: Any) -> TenantHosts:  # Any: a JSON value
    hosts = tuple(map(canonical_host, fields["hosts"]))
    if not isinstance(fields["restricted"], bool) or not set(hosts) <= set(attachments.hosts):
        raise ValueError
    return TenantHosts(fields["restricted"], hosts)
