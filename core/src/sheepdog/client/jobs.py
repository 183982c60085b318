"""Reports the progress of a program's long work to any sheep, so that ``dog cluster jobs`` lists it."""

from __future__ import annotations

import getpass
import os
import secrets
import socket
import threading
import time
from collections.abc import Iterable

from sheepdog.client.admin import Call
from sheepdog.client.orders import send
from sheepdog.errors import ProtocolError, RequestError, SheepdogError, TransportError
from sheepdog.management.errors import JobFailed
from sheepdog.model.jobs import BY_OPERATOR, CANCELLED, DONE, FAILED, reported_names
from sheepdog.wire import commands

REPORT_S = 3.0  # between two reports


class JobReporter:
    """Reports the progress of the work inside the block. A cluster that does not answer does not disturb the work.

    After an operator has cancelled the job, setting ``done`` raises ``JobFailed``.
    """

    def __init__(
        self, call: Call, what: str, *, unit: str = "bytes", total: int = 0, volumes: Iterable[str] | None = None
    ) -> None:
        """Prepares the reports.

        :param call: a background thread may use it at any time.
        :param what: a description, such as ``backup of alice to s3://bucket``.
        :param total: 0 while it is unknown.
        :param volumes: ``dog vdi info`` shows the job for these, as far as their names fit into 4 KiB.
        """
        self._volumes = None if volumes is None else reported_names(volumes)
        self.total = total
        self._done = 0
        self._cancelled = False
        self._outcome: dict[str, str] = {}
        self._call = call
        self._fields = {"id": secrets.token_hex(8), "what": what[:200], "who": user_at_host(), "unit": unit}
        self._began = time.monotonic()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="job", daemon=True)

    @property
    def done(self) -> int:
        return self._done

    @done.setter
    def done(self, amount: int) -> None:
        self._done = amount
        if self._cancelled:
            raise JobFailed(f"the job '{self._fields['what']}' was cancelled: {BY_OPERATOR}")

    def __enter__(self) -> JobReporter:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is None:
            self._outcome = {"outcome": DONE}
        elif self._cancelled or isinstance(error, KeyboardInterrupt):
            self._outcome = {"outcome": CANCELLED, "reason": BY_OPERATOR}
        else:
            reason = str(error) if isinstance(error, SheepdogError | OSError) else "the program has ended with an error"
            self._outcome = {"outcome": FAILED, "reason": reason.encode(errors="replace").decode()[:200]}
        self._ended.set()
        self._thread.join(timeout=REPORT_S)

    def _run(self) -> None:
        while True:
            ended = self._ended.is_set()
            seconds = time.monotonic() - self._began
            report = commands.ReportJob(
                **self._fields, **self._outcome, done=self.done, total=self.total, seconds=seconds, ended=ended,
                volumes=self._volumes,
            )  # fmt: skip
            try:
                answer = send(self._call, report)
                self._cancelled = bool(answer and answer.get("cancelled"))
            except (RequestError, ProtocolError, TransportError):
                pass  # the work will run into the same error itself
            if ended:
                return
            self._ended.wait(REPORT_S)


Job = JobReporter  # its released name


def user_at_host() -> str:
    """The ``user@host`` that runs this process, for display to operators."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}"
