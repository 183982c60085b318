"""The block devices of staged volumes, which are ordinary mappings (docs/map.md).

The kernel talks directly to the host's sheep, so a device keeps working while the driver is down. Its mapper, which
reconnects it after a restart of the sheep, is a thread of the driver, and ``revive`` starts it again. Only a driver
that runs beside systemd, outside a container, makes services instead. A restarted sheep has also lost the keys of
encrypted volumes, so the passphrases of staged volumes are kept in /run.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path

from grpc import StatusCode

from sheepdog.api import path_exists
from sheepdog.client.management import Volume
from sheepdog.errors import VdiNotFound
from sheepdog.toolkit.textfiles import write_text
from sheepdog_csi.calls import Refusal, by_id
from sheepdog_csi.local_sheep import LocalSheep
from sheepdog_map.host import Mapped, Mappings
from sheepdog_map.launchers import launcher_of_host
from sheepdog_map.records import MappingError, NotMapped, Records, State
from sheepdog_map.threads import Threads

logger = logging.getLogger(__name__)

PREFIX = "csi-"  # of the names of our mappings; the volume's id follows
GROWTH_S = 60.0
START_S = 60.0  # a service counts as stopped until its Python has started
POLL_S = 0.2


class Devices:
    """The caller makes sure that only one thread changes the device of a volume."""

    def __init__(self, sheep: LocalSheep, records: Records) -> None:
        self._sheep = sheep
        self._records = records
        launcher = launcher_of_host(records)
        self._launcher = launcher if launcher.persists else Threads(records)
        self._mappings = Mappings(records, launcher=self._launcher)
        self._starting_until: dict[str, float] = {}

    def volume_ids(self) -> list[str]:
        """The volumes that are staged on this host."""
        return [name.removeprefix(PREFIX) for name in self._records.names() if name.startswith(PREFIX)]

    def paths(self) -> list[str]:
        """The devices of all mappings of this host."""
        return [one.device.path for one in self._mappings.list() if one.device]

    def find(self, volume_id: str) -> Mapped | None:
        """The mapping of a staged volume. This does not contact the cluster."""
        try:
            return self._mappings.get(PREFIX + volume_id)
        except NotMapped:
            return None

    def map(self, volume: Volume, *, read_only: bool, passphrase: bytes | None) -> str:
        """Returns the path of the volume's connected device."""
        if passphrase is not None:
            self._sheep.load_key(volume.name, passphrase)
            write_text(str(self._passphrase_file(volume.id)), passphrase.hex(), mode=0o600)
        mapped = self._mappings.map(self._sheep.endpoint, volume.name, name=PREFIX + volume.id, read_only=read_only)
        if mapped.mapping.volume.volume != volume.id or mapped.device is None:
            self.unmap(volume.id)
            raise MappingError(f"{volume.name} was renamed while it was being mapped")
        return mapped.device.path

    def unmap(self, volume_id: str) -> None:
        """:raises DeviceBusy: the device is in use."""
        with suppress(NotMapped):
            self._mappings.unmap(PREFIX + volume_id)
        with suppress(VdiNotFound):
            self._passphrase_file(volume_id).unlink(missing_ok=True)

    def wait_size(self, volume_id: str, size_bytes: int) -> int:
        """Returns the size of the device once the mapper has enlarged it to at least that."""
        deadline = time.monotonic() + GROWTH_S
        while (mapped := self.find(volume_id)) and mapped.device and time.monotonic() < deadline:
            if mapped.device.size_bytes >= size_bytes:
                return mapped.device.size_bytes
            time.sleep(POLL_S)
        raise Refusal(StatusCode.UNAVAILABLE, f"the device has not grown to {size_bytes} bytes; see 'dog vdi mapped'")

    def revive(self, volume_id: str) -> None:
        """Gives a device what it needs to reconnect: a mapper, and a sheep with the key.

        This is safe beside other changes, because a mapper ends by itself if its mapping is gone or has another one.
        """
        mapped = self.find(volume_id)
        if mapped is None or mapped.status.state is State.CONNECTED:
            self._starting_until.pop(volume_id, None)
            return
        starting = time.monotonic() < self._starting_until.get(volume_id, 0)
        if mapped.status.state is State.STOPPED and mapped.device is not None and not starting:
            logger.info("starting the mapper of %s", mapped.device.path)
            self._starting_until[volume_id] = time.monotonic() + START_S
            self._launcher.start(mapped.mapping)
        file = self._passphrase_file(volume_id)
        if path_exists(file):
            volume = self._sheep.cluster.get_volume(by_id(volume_id))
            if volume.key_missing:
                logger.info("loading the key of the volume %s again", volume_id)
                self._sheep.load_key(volume.name, bytes.fromhex(file.read_text()))

    def _passphrase_file(self, volume_id: str) -> Path:
        return Path(self._records.run, f"{PREFIX}{by_id(volume_id).id}.passphrase")
