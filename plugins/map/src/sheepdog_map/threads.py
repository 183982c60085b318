"""Runs mappers as threads of a long-lived program. A mapper process needs tens of MiB, and a thread almost nothing."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, suppress
from threading import Event, Lock, Thread

from sheepdog.errors import SheepdogError
from sheepdog_map.kernel import Kernel
from sheepdog_map.launchers import STOP_S, Background, hold_lock, is_running
from sheepdog_map.mapper import DeviceRemoved, Mapper
from sheepdog_map.netlink import NetlinkKernel
from sheepdog_map.process import RESTART_S, report_failure
from sheepdog_map.records import Mapping, MappingError, NotMapped, Records
from sheepdog_map.source import source_of

logger = logging.getLogger(__name__)


class Threads:
    """Implements ``Launcher``. The mappers end with the program, and their devices stay.

    Only this program can unmap such a device while it runs.
    """

    persists = False

    def __init__(
        self, records: Records, kernel: Callable[[], AbstractContextManager[Kernel]] = lambda: closing(NetlinkKernel())
    ) -> None:
        """:param kernel: opens the kernel for one mapper."""
        self._records = records
        self._kernel = kernel
        self._lock = Lock()
        self._running: dict[str, tuple[Thread, Event]] = {}

    def start(self, mapping: Mapping) -> None:
        with self._lock, suppress(NotMapped):  # it has just been unmapped
            if not is_running(self._records, self._records.read(mapping.name).name):
                stop, lock = Event(), hold_lock(self._records, mapping.name, killable=False)
                thread = Thread(target=self._run, args=(mapping.name, stop, lock), name=mapping.name, daemon=True)
                thread.start()
                self._running[mapping.name] = thread, stop

    def stop(self, mapping: Mapping) -> None:
        with self._lock:
            running = self._running.pop(mapping.name, None)
        if running is not None:
            thread, stop = running
            stop.set()
            thread.join(STOP_S)
            if thread.is_alive():
                raise MappingError(f"the mapper of {mapping.name} still waits for the sheep or the kernel; try again")
        Background(self._records).stop(mapping)  # another program may have started a process

    def log(self, mapping: Mapping) -> str:
        return "the log of this program"

    def _run(self, name: str, stop: Event, lock: int) -> None:
        """Starts the mapper again after each failure, and holds the mapping's lock meanwhile."""
        try:
            while not stop.is_set():
                try:
                    self._serve(self._records.read(name), stop)
                except NotMapped:
                    return
                except DeviceRemoved:
                    logger.warning("another program has disconnected the device of %s", name)
                    return
                except (SheepdogError, OSError) as error:
                    with suppress(SheepdogError):  # /run is full
                        report_failure(name, self._records, error)
                except Exception:
                    logger.exception("the mapper of %s failed", name)
                stop.wait(RESTART_S)
        finally:
            os.close(lock)

    def _serve(self, mapping: Mapping, stop: Event) -> None:
        with self._kernel() as kernel, closing(source_of(mapping, self._records)) as source:
            mapper = Mapper(mapping, kernel, source, self._records)
            while not stop.is_set():
                mapper.step(stop)
