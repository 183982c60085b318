"""Where a volume's name or a snapshot's tag can be read as something else (docs/tenants.md#names).

======================== ========================================================= ===============================
form                     what else it is                                           kept apart by
======================== ========================================================= ===============================
``NAME@TAG``             a snapshot, in NBD exports, FUSE, REST and dog            ``check_tenant_name``, health
``NAME+reconnect``       the NBD export of a client that reconnects                the same, ``check_tenant_tag``
``*``, ``?``, ``[``      a pattern, in schedules and backups                       ``schedule.is_selector``
``--label …``, ``-…``    a schedule by labels; an option of dog                    the same
22 hexadecimal digits    an id, in REST and the trash                              ``check_tenant_name``
``.trash-ID``, ``.…``    a volume in the trash; a directory in paths               ``trash.check_not_reserved``
``ACCOUNT/BUCKET``       a hypervolume of S3 and Swift                             ``is_object_store``
``s3``, ``http-users``   the default account and the users of S3 and Swift         ``check_tenant_name``, health
a number as a tag        the number of a snapshot                                  ``check_tenant_tag``
``auto-…``, ``backup.…`` the tags of schedules, backups, mirrors and exports       ``check_tenant_tag``
======================== ========================================================= ===============================

NVMe subsystems are named by ids, the keys of rows begin with their type, and paths escape names, so nothing collides
there. The operator may use most of these forms, and volumes that have them keep working.
"""

from __future__ import annotations

import re

from sheepdog.errors import InvalidParameters
from sheepdog.model.http_users import ACCOUNT_DEFAULT, VOLUME_NAME
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX
from sheepdog.model.stable_ids import is_id

RECONNECT = "+reconnect"
HTTP_USERS = VOLUME_NAME.encode()
OWN_NAMES = (HTTP_USERS, ACCOUNT_DEFAULT.encode())
"""The volumes that Sheepdog makes under a fixed name when it first needs them."""

_MARKS = {"@": "names a snapshot", "/": "names a bucket", **dict.fromkeys("*?[", "makes a pattern")}
_AMBIGUOUS = re.compile(rb"[@*?\[]|\+reconnect\Z|\A--label ")
_OF_REPOSITORIES = re.compile(r"(backup|mirror)\.[0-9a-f]{16}\.")


def is_ambiguous(name: bytes) -> bool:
    """Whether the name is also an export name of another volume, a selector of volumes, or one of ``OWN_NAMES``."""
    return name in OWN_NAMES or _AMBIGUOUS.search(name) is not None


def export_bases(name: bytes) -> list[bytes]:
    """The other volumes that a client can mean by this export name."""
    plain = name.removesuffix(RECONNECT.encode())
    return [base for base in (plain, plain.rpartition(b"@")[0]) if base and base != name]


def is_object_store(hyper: bool, size_bytes: int) -> bool:
    """Whether a volume is of the kind that front ends make for themselves: a hypervolume of the largest size."""
    return hyper and size_bytes == HYPERVOLUME_BYTES_MAX


def check_tenant_name(name: str, prefix: str) -> None:
    """Checks that a tenant may use this volume name. The operator has chosen the prefix, which may contain any
    character.

    :raises InvalidParameters: the name has another meaning.
    """
    chosen = name.removeprefix(prefix)
    if mark := next((mark for mark in _MARKS if mark in chosen), None):
        why = f"'{mark}' {_MARKS[mark]}"
    elif not chosen.isprintable():
        why = "it contains unprintable characters"
    elif name.endswith(RECONNECT):
        why = f"{RECONNECT} is an option of NBD exports"
    elif chosen == name and name.startswith(("-", ".")):
        why = f"names that begin with '{name[0]}' are reserved"
    elif is_id(name.lower()):
        why = "it has the form of an id"
    elif name.encode(errors="replace") in OWN_NAMES:
        why = "S3 and Swift need that name"
    else:
        return
    raise InvalidParameters(f"a tenant cannot use the name {name!r}, because {why}; choose another")


def check_tenant_tag(tag: str) -> None:
    """:raises InvalidParameters: the tag has another meaning."""
    if not tag.isprintable():
        why = "it contains unprintable characters"
    elif tag.endswith(RECONNECT):
        why = f"{RECONNECT} is an option of NBD exports"
    elif tag.isascii() and tag.isdecimal():
        why = "it is the number of a snapshot"
    elif _OF_REPOSITORIES.match(tag):
        why = "backups and mirrors use that form"
    else:
        return
    raise InvalidParameters(f"a tenant cannot use the tag {tag!r}, because {why}; choose another")
