"""Makes a running QEMU learn the new size of a volume, before Proxmox VE sends it ``block_resize``.

QEMU learns a size only when it reconnects, and the node ends the connection at the first request after a resize
(docs/nbd.md#grow-the-disk-of-a-running-guest). An idle guest makes no request, so QEMU is told to read a sector.
"""

from __future__ import annotations

import json
import socket
from typing import Any

from sheepdog.errors import InvalidParameters

ANSWER_S = 60.0


class Guest:
    """The monitor of a virtual machine that has the volume open. QEMU serves one client at a time, so close it soon.

    :raises InvalidParameters: this machine would not learn a new size.
    """

    def __init__(self, monitor: str, volume: str) -> None:
        self._exports = f"nbd+unix:///{volume}"
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(ANSWER_S)
            try:
                stream.connect(monitor)
            except OSError as error:
                raise InvalidParameters(
                    f"cannot reach the virtual machine that owns the volume at {monitor}: {error}; "
                    "stop the machine that uses it, and resize it then"
                ) from None
            self._lines = stream.makefile("rwb")  # keeps the socket open
        try:
            self._ask("qmp_capabilities")
            if self._nodes("?"):
                raise InvalidParameters(
                    "the volume was moved here while its virtual machine ran, so QEMU would not learn the new size; "
                    "first migrate the machine, or stop and start it"
                )
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Frees the monitor."""
        self._lines.close()

    def reconnect(self) -> None:
        """Returns when QEMU has read a sector, and so has reconnected if the volume has grown."""
        for node in self._nodes("+reconnect?"):
            self._ask("human-monitor-command", {"command-line": f'qemu-io {node["node-name"]} "read -q 0 512"'})

    def _nodes(self, ending: str) -> list[dict[str, Any]]:  # Any: values of JSON
        nodes = self._ask("query-named-block-nodes", {"flat": True})
        return [node for node in nodes if node["drv"] == "nbd" and node["file"].startswith(self._exports + ending)]

    def _ask(self, command: str, arguments: dict[str, object] | None = None) -> Any:  # Any: values of JSON
        self._lines.write(json.dumps({"execute": command, "arguments": arguments or {}}).encode() + b"\n")
        self._lines.flush()
        for message in map(json.loads, self._lines):  # also the greeting and events
            if "error" in message:
                raise InvalidParameters(f"QEMU refuses {command}: {message['error']['desc']}")
            if "return" in message:
                return message["return"]
        raise ConnectionResetError("QEMU has closed its monitor")
