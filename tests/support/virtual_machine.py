"""A QEMU virtual machine with one disk, a console that is read continuously, and a monitor for migrations.

The processor is emulated, so neither KVM nor root is needed. What runs in it is the guest of ``boot_image``.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

PROGRESS_S = 60.0
SOCKET = "socket"
QMP_S = 60.0


class MachineFailure(AssertionError):
    """The machine did not do what was waited for; the message ends with its console."""


def find_qemu() -> str | None:
    """The emulator, if it is installed."""
    return shutil.which("qemu-system-x86_64")


class VirtualMachine:
    """A running guest, or one that waits for the state of another. Use it in a ``with`` block.

    :param drive: what ``-drive`` says of the disk besides its interface, for example ``file=nbd://…,format=raw``.
    :param directory: for the sockets of the monitor and of a migration.
    :param name: of its files there; each machine of a directory has its own.
    :param prefix: words before the command of QEMU, such as those that run it in another network.
    :param incoming: nothing runs until the state of another machine came from there, a URI as QEMU has them; ``SOCKET``
        stands for a socket of this machine's own.
    """

    def __init__(
        self, drive: str, directory: Path, *, name: str = "vm", incoming: str = "", prefix: Sequence[str] = ()
    ) -> None:
        program = find_qemu()
        assert program is not None, "no qemu-system-x86_64 here"
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._monitor_path = directory / f"{name}.qmp"
        self.incoming = f"unix:{directory / name}.incoming" if incoming == SOCKET else incoming
        command = [*prefix, program, "-accel", "tcg", "-m", "192"]
        command += ["-nodefaults", "-nographic", "-no-reboot", "-serial", "stdio"]
        command += ["-drive", f"{drive},if=virtio,cache=none,discard=unmap"]
        command += ["-qmp", f"unix:{self._monitor_path},server=on,wait=off"]
        # The destination resumes the guest, although it was stopped while its memory was copied: see migrate().
        command += ["-global", "migration.store-global-state=off"]
        command += ["-incoming", self.incoming] if incoming else []
        self.process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        self._monitor: socket.socket | None = None
        self._answers = b""
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._changed:
                self.lines.append(line.decode(errors="replace").strip())
                self._changed.notify_all()
        with self._changed:
            self._changed.notify_all()

    def __enter__(self) -> VirtualMachine:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Kills the process. Repeating it is harmless."""
        self.process.kill()
        self.process.wait()
        self._reader.join()
        if self._monitor is not None:
            self._monitor.close()
        assert self.process.stdout is not None
        self.process.stdout.close()

    # ---- the console

    def console(self) -> str:
        """The console output, with the middle left out if it is long."""
        lines = list(self.lines)
        return "\n".join(lines if len(lines) <= 60 else [*lines[:20], "...", *lines[-40:]])

    def wait_line(self, wanted: Callable[[str], bool], timeout_s: float) -> str:
        """A line that satisfies ``wanted``, old or new.

        :raises MachineFailure: none in time, or the process ended.
        """
        deadline = time.monotonic() + timeout_s
        seen = 0
        with self._changed:
            while True:
                for line in self.lines[seen:]:
                    if wanted(line):
                        return line
                seen = len(self.lines)
                left = deadline - time.monotonic()
                if left <= 0 or (self.process.poll() is not None and seen == len(self.lines)):
                    raise MachineFailure(
                        f"the console never showed it (qemu: {self.process.poll()}):\n{self.console()}"
                    )
                self._changed.wait(min(left, 1))

    def rounds(self) -> int:
        """How many write-read-compare rounds the guest has done."""
        numbers = [int(line.split()[1]) for line in list(self.lines) if line.startswith("io ") and line.endswith(" ok")]
        return numbers[-1] if numbers else 0

    def wait_rounds(self, number: int) -> None:
        """Waits until the guest has done that many rounds, all without an error.

        :raises MachineFailure: not in time, or it read something else than it wrote.
        """
        self.wait_line(lambda line: line.startswith("io ") and int(line.split()[1]) >= number, PROGRESS_S)
        self.check()

    def check(self) -> None:
        """Checks that the guest has reported no error so far.

        :raises MachineFailure: it has reported one.
        """
        wrong = [
            line
            for line in list(self.lines)
            if line.startswith("slot ") or (line.startswith("io ") and not line.endswith(" ok"))
        ]
        if wrong:
            raise MachineFailure(f"{wrong[:10]}\n{self.console()}")

    # ---- the monitor

    def monitor(self, command: str, **arguments: Any) -> Any:  # Any: values of JSON
        """The answer to a command of the QEMU Machine Protocol.

        :raises MachineFailure: QEMU refuses it.
        """
        if self._monitor is None:
            self._monitor = self._connect_monitor()
            self._message()  # the greeting
            self.monitor("qmp_capabilities")
        words = {"execute": command, "arguments": {name.replace("_", "-"): value for name, value in arguments.items()}}
        self._monitor.sendall(json.dumps(words).encode() + b"\n")
        while True:
            message = self._message()
            if "error" in message:
                raise MachineFailure(f"{command}: {message['error']['desc']}")
            if "return" in message:
                return message["return"]

    def _connect_monitor(self) -> socket.socket:
        deadline = time.monotonic() + QMP_S
        while True:
            stream = socket.socket(socket.AF_UNIX)
            stream.settimeout(QMP_S)
            try:
                stream.connect(str(self._monitor_path))
                return stream
            except OSError:
                stream.close()
                if self.process.poll() is not None or time.monotonic() > deadline:
                    raise MachineFailure(f"qemu does not listen ({self.process.poll()}):\n{self.console()}") from None
            time.sleep(0.05)

    def _message(self) -> dict[str, Any]:  # Any: values of JSON
        assert self._monitor is not None
        while b"\n" not in self._answers:
            data = self._monitor.recv(65536)
            if not data:
                raise MachineFailure(f"qemu ended:\n{self.console()}")
            self._answers += data
        line, _, self._answers = self._answers.partition(b"\n")
        message: dict[str, Any] = json.loads(line)  # Any: as above
        return message

    def save(self, path: Path) -> None:
        """Saves the guest's state to the file and ends this process; ``incoming=f"exec:cat {path}"`` resumes it."""
        self.migrate(f"exec:cat >{path}")

    def migrate(self, uri: str, *, timeout_s: float = PROGRESS_S) -> None:
        """Migrates the guest to ``uri``, which is another machine's ``incoming``, and ends this process.

        The guest is stopped meanwhile: an emulated processor (QEMU 7.2) loses pages of memory that it writes while they
        are copied, with any disk, and a program of the guest then ends with a segmentation fault.

        :raises MachineFailure: it did not get there in time, or cannot.
        """
        self.monitor("stop")
        self.monitor("migrate", uri=uri)
        deadline = time.monotonic() + timeout_s
        while (state := self.monitor("query-migrate")).get("status") != "completed":
            if state.get("status") == "failed" or time.monotonic() > deadline:
                raise MachineFailure(f"the migration is {state}\n{self.console()}")
            time.sleep(0.05)
        self.monitor("quit")
        self.process.wait(timeout_s)
