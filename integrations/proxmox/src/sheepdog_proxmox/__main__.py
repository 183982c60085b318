"""``python -m sheepdog_proxmox OPERATION ARGUMENTS`` calls a method of ``Storage`` with a JSON object of arguments.

It prints ``{"result": ...}``, or ``{"error": MESSAGE}`` with exit code 1. Progress goes to stderr. It also has systemd
start the server that answers later calls faster.
"""

from __future__ import annotations

import json
import sys

from sheepdog_proxmox import requests, server


def main(operation: str, arguments: str) -> int:
    """Returns the exit code."""
    server.start_service()
    answer = requests.answer(operation, arguments)
    json.dump(answer, sys.stdout)
    return int("error" in answer)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
