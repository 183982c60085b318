"""A fake of the kernel's NBD driver, and a launcher without processes, for tests of ``sheepdog_map``."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass, field, replace
from itertools import count

from sheepdog_map.kernel import Device, KernelError
from sheepdog_map.launchers import hold_lock
from sheepdog_map.mapper import Mapper
from sheepdog_map.records import Mapping, Records
from sheepdog_map.source import ClusterSource


@dataclass(slots=True)
class FakeDevice:
    """``stream`` is the kernel's own copy of the socket, or ``None`` while the connection is dead."""

    device: Device
    stream: socket.socket | None
    flags: int
    timeout_s: int | None
    users: list[str] = field(default_factory=list)
    announced: bool = False


class FakeKernel:
    """Implements ``Kernel`` with the real driver's pitfalls. It never waits."""

    def __init__(self) -> None:
        self.devices: dict[int, FakeDevice] = {}
        self.refusal = ""
        """If it is not empty, ``connect`` fails with this text."""
        self._events: set[int] = set()

    def break_connection(self, index: int) -> None:
        """The device's connection dies, and the kernel sends its event."""
        self._drop(index)
        self._events.add(index)

    def close(self) -> None:
        """Closes all sockets."""
        for index in self.devices:
            self._drop(index)

    def _drop(self, index: int) -> None:
        stream, self.devices[index].stream = self.devices[index].stream, None
        if stream is not None:
            stream.close()

    def find(self, backend: str) -> Device | None:
        return next((one.device for one in self.devices.values() if one.device.backend == backend), None)

    def connect(
        self, backend: str, stream: socket.socket, size_bytes: int, flags: int, timeout_s: int | None
    ) -> Device:
        if self.refusal:
            raise KernelError(self.refusal)
        device = Device(next(index for index in count() if index not in self.devices), backend, size_bytes)
        self.devices[device.index] = FakeDevice(device, stream.dup(), flags, timeout_s)
        return device

    def _configured(self, device: Device) -> FakeDevice:
        found = self.devices.get(device.index)
        if found is None or found.device.backend != device.backend:
            raise KernelError(f"{device.path} has another backend")
        return found

    def reconnect(self, device: Device, stream: socket.socket) -> None:
        found = self._configured(device)
        if found.stream is None:
            found.stream = stream.dup()

    def resize(self, device: Device, size_bytes: int) -> None:
        found = self._configured(device)
        assert found.stream is not None, "a real kernel would wait forever for the requests in flight"
        found.device = replace(found.device, size_bytes=size_bytes)

    def announce(self, device: Device) -> None:
        self._configured(device).announced = True

    def disconnect(self, device: Device) -> None:
        self._drop(device.index)
        if not self.devices[device.index].users:
            del self.devices[device.index]

    def listen(self) -> None:
        self._events.clear()  # a new listener gets no earlier events

    def wait_broken(self, device: Device | None, timeout_s: float) -> bool:
        if device is None or device.index not in self._events:
            return False
        self._events.remove(device.index)
        return True

    def users(self, device: Device, *, probe: bool) -> list[str]:
        return self.devices[device.index].users


class InlineLauncher:
    """Implements ``Launcher``. Each mapper takes its first step when it starts, and the test takes the others."""

    persists = True

    def __init__(self, records: Records, kernel: FakeKernel) -> None:
        self.mappers: dict[str, Mapper] = {}
        self._records = records
        self._kernel = kernel
        self._held: dict[str, tuple[int, ClusterSource]] = {}

    def start(self, mapping: Mapping) -> None:
        if mapping.name not in self.mappers:
            source = ClusterSource(mapping.endpoint, mapping.volume)
            self._held[mapping.name] = hold_lock(self._records, mapping.name), source
            self.mappers[mapping.name] = Mapper(mapping, self._kernel, source, self._records)
            self.mappers[mapping.name].step()

    def stop(self, mapping: Mapping) -> None:
        if self.mappers.pop(mapping.name, None) is not None:
            lock, source = self._held.pop(mapping.name)
            os.close(lock)
            source.close()

    def log(self, mapping: Mapping) -> str:
        return "the log of this process"
