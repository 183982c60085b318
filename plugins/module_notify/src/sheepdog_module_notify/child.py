"""The program that checks an address, or sends one message. It is the only one that imports Apprise.

It reads a JSON request from stdin, and writes a JSON answer to stdout. Apprise's log quotes addresses and the answers
of servers, so the reason for a failure is always one of our own texts.
"""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import ssl
import sys
from typing import Any

# The first pattern that Apprise's log matches gives the reason.
REASONS = {
    r"CERTIFICATE_VERIFY_FAILED": "this host does not trust the server's certificate",
    r"SSL|STARTTLS": "the server does not speak TLS as the address says",
    r"Name or service not known|name resolution|Failed to resolve|No address": "the server's name cannot be resolved",
    r"Connection refused": "the server refuses the connection",
    r"unreachable|No route": "the server is unreachable",
    r"timed out": "the server does not answer in time",
    r"\(53[045],|AUTH extension": "the server refuses the login",
    r"\(([45]\d\d), b['\"]": "the mail server answers with the code {}",
    r"error[=:] ?([1-5]\d\d)\b": "the server answers with the HTTP status {}",
}
UNKNOWN = "the service has not accepted the message; check the address"


class _Log(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING or "Exception" in str(record.msg)[:20]:
            self.lines.append(record.getMessage())


def reason_of(log: str) -> str:
    """Why a message has failed. It takes nothing from the log but a status code."""
    for pattern, reason in REASONS.items():
        if found := re.search(pattern, log):
            return reason.format(*found.groups())
    return UNKNOWN


def answer(request: dict[str, Any]) -> dict[str, str]:  # Any: what JSON carries
    """The ``service``, which is empty for an invalid address, and the ``failure`` of a ``message``."""
    import apprise

    logger = logging.getLogger("apprise")
    logger.addHandler(log := _Log())
    logger.setLevel(logging.DEBUG)
    asset = apprise.AppriseAsset(app_id="Sheepdog", app_desc="Sheepdog", image_url_mask="", image_url_logo="")
    service = apprise.Apprise.instantiate(request["url"], asset=asset)
    if service is None or not service.enabled:
        return {"service": "", "failure": "Apprise on this node does not accept the address"}
    failure = ""
    if "message" in request:
        title, body, kind = request["message"]
        sender = apprise.Apprise(service, asset=asset)
        if not sender.notify(body, title, kind, body_format=apprise.NotifyFormat.TEXT):
            failure = reason_of("\n".join(log.lines))
    return {"service": str(service.service_name), "failure": failure}


def main() -> None:
    request = json.load(sys.stdin)
    signal.alarm(request["deadline_s"])  # the node that would end this process may have been killed
    if authorities := ssl.get_default_verify_paths().cafile:
        os.environ.setdefault("REQUESTS_CA_BUNDLE", authorities)  # the host's, which may have the site's own
    json.dump(answer(request), sys.stdout)


if __name__ == "__main__":
    main()
