"""Answers one request of the Perl module."""

from __future__ import annotations

import json
import signal
import sys

from sheepdog.client.management import Client
from sheepdog.errors import SheepdogError, TransportError
from sheepdog_proxmox.local_node import local_node
from sheepdog_proxmox.storage import Storage

PATIENCE_S = 30  # Proxmox VE holds the lock of a storage for at most 60 s
STATUS_PATIENCE_S = 2  # pvestatd asks all storages in turn


def answer(operation: str, arguments: str) -> dict[str, object]:
    """Calls a method of ``Storage`` with a JSON object, and returns ``{"result": ...}`` or ``{"error": MESSAGE}``.

    SIGTERM cancels the call with ``SystemExit``, so that an import or a clone removes its volume.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        node = local_node()
        with Client(node.socket, patience_s=STATUS_PATIENCE_S if operation == "status" else PATIENCE_S) as cluster:
            return {"result": getattr(Storage(cluster, node), operation)(**json.loads(arguments))}
    except TransportError as error:
        return {"error": f"{error}; see 'systemctl status sheepdog' and 'dog cluster health'"}
    except (SheepdogError, OSError) as error:
        return {"error": str(error)}
