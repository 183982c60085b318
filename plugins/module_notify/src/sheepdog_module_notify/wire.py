"""The management commands of this module, and the checks that dog and the node share. Tenants can send none."""

from __future__ import annotations

import re

from sheepdog.api import InvalidParameters
from sheepdog.modules import Command

AFTER_S = 30  # by default, a change of health must last so long
AFTER_S_MAX = 86400
URL_BYTES_MAX = 4000
NAME_CHARACTERS_MAX = 32

EXAMPLES = (
    "such as mailtos://USER:PASSWORD@HOST?to=ADDRESS, or jsons://HOST/PATH for a webhook; "
    "see docs/monitoring.md#messages"
)


class AddTarget(Command):
    """Answers with the ``name`` and the ``service``. The audit log records only the name."""

    do = "notify-add"
    url: str = ""
    name: str = ""
    after_s: int = AFTER_S


class ListTargets(Command):
    """Answers with the ``targets``, and with the node that is the ``sender`` now."""

    do = "notify-list"
    query = any_status = True
    room = 16384


class RemoveTarget(Command):
    """Deletes the target with its address."""

    do = "notify-remove"
    name: str = ""


class TryTargets(Command):
    """Sends a test message to one target or to all. ``failures`` has the reason for each; it is empty on success."""

    do = "notify-test"
    any_status = True
    name: str = ""


def checked_name(text: str) -> str:
    """The name of a target in lower case.

    :raises InvalidParameters: the error does not repeat the text, which may be an address.
    """
    name = text.strip().lower()
    if not re.fullmatch(rf"[a-z0-9][a-z0-9_.-]{{0,{NAME_CHARACTERS_MAX - 1}}}", name):
        raise InvalidParameters(
            f"the name of a target has up to {NAME_CHARACTERS_MAX} letters, digits, '-', '_' and '.'; "
            "'dog notify list' shows the names"
        )
    return name


def checked_delay(seconds: float) -> int:
    """:raises InvalidParameters: it is out of range."""
    if not 1 <= seconds <= AFTER_S_MAX:
        raise InvalidParameters(f"the delay must be between 1 s and {AFTER_S_MAX // 3600} h")
    return round(seconds)


def checked_url(text: str) -> str:
    """The address without surrounding white space. Only Apprise can tell whether it names a service.

    :raises InvalidParameters: the error repeats no part of the text.
    """
    url = text.removeprefix("\ufeff").strip()
    if not url.isprintable():
        raise InvalidParameters("give one address, on one line and in UTF-8")
    if len(url.encode()) > URL_BYTES_MAX:
        raise InvalidParameters(f"an address has at most {URL_BYTES_MAX} bytes")
    if not re.match(r"[A-Za-z][A-Za-z0-9+.-]*://", url):
        raise InvalidParameters(f"the address must be a URL, {EXAMPLES}")
    return url
