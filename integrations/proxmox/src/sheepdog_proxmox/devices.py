"""This host's block devices, which containers use. Most calls need none, so they do not pay for the imports."""

from __future__ import annotations

import time
from contextlib import suppress

POLL_S = 0.05


def map_volume(sheep: str, nbd_socket: str, name: str, tag: str, *, read_only: bool) -> str:
    """Returns the path of a device for the volume, or for its snapshot if there is a tag."""
    from sheepdog_map.host import Mappings
    from sheepdog_map.records import Endpoint, NotMapped, State, default_name
    from sheepdog_map.source import identify

    mappings, endpoint = Mappings(), Endpoint(sheep, (f"unix:{nbd_socket}",))
    # Proxmox VE maps a volume whenever it needs the path, and mapping it again would make systemd reload all units.
    with suppress(NotMapped):
        found = mappings.get(default_name(name, tag))
        if (
            found.status.state is State.CONNECTED
            and found.device is not None
            and found.mapping.read_only == (read_only or bool(tag))
            and found.mapping.volume == identify(endpoint, name, tag or None)
        ):
            return found.link
    return mappings.map(endpoint, name, tag or None, read_only=read_only).link


def unmap(name: str, tag: str, patience_s: float) -> None:
    """Removes that device, if there is one.

    :param patience_s: how long it may stay in use. Proxmox VE waits for the end of QEMU, but not for that of swtpm.
    """
    from sheepdog_map.records import DeviceBusy, NotMapped, Records, default_name

    with suppress(NotMapped):
        mapping = Records().read(default_name(name, tag))
        from sheepdog_map.host import Mappings

        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline:
            with suppress(DeviceBusy):
                return Mappings().unmap(mapping.name)
            time.sleep(POLL_S)
        Mappings().unmap(mapping.name)


def unmap_idle_snapshots(name: str) -> None:
    """Removes the devices of the volume's snapshots, except those that are in use or persistent.

    Proxmox VE never unmaps a snapshot that it has copied. Its device would keep other hosts from deleting it.
    """
    from sheepdog_map.records import DeviceBusy, NotMapped, Records, default_name

    records, prefix = Records(), f"{default_name(name)}@"
    for link in records.names():
        with suppress(NotMapped, DeviceBusy):
            if link.startswith(prefix) and not records.read(link).persistent:
                from sheepdog_map.host import Mappings

                Mappings().unmap(link)


def has_size(name: str, size_bytes: int) -> bool:
    """Whether the device of the volume has that size, or there is no device."""
    from sheepdog_map.host import Mappings
    from sheepdog_map.records import NotMapped, default_name

    try:
        device = Mappings().get(default_name(name)).device
    except NotMapped:
        return True
    return device is None or device.size_bytes >= size_bytes
