"""The audit log: one record for each administrative operation. ``sheep`` writes it to ``audit.log``."""

from __future__ import annotations

import json
import logging

LOGGER = "sheepdog.audit"

_logger = logging.getLogger(LOGGER)
_logger.setLevel(logging.INFO)  # whatever the level of the ordinary log is
_logger.propagate = False


def audit(who: str, address: str, what: str, result: str) -> None:
    """Records an operation that has ended. The log adds the time. Never pass a secret.

    :param who: the identity that the client has proved.
    :param address: where the request came from.
    :param result: ``ok``, or the reason why the operation failed.
    """
    _logger.info("%s", json.dumps({"who": who, "from": address, "what": what, "result": result}))
