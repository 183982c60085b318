"""What a real kernel cannot show without a race."""

from types import SimpleNamespace

from sheepdog_map import host
from sheepdog_map.records import DeviceBusy, Records
from sheepdog_proxmox import devices

from .proxmox_hosts import DEADLINE_S


def test_unmap_waits_for_a_user_that_is_ending(monkeypatch):
    """swtpm closes the device of a TPM disk only after QEMU has ended."""
    refusals, removed = [DeviceBusy("open in swtpm")] * 2, []

    def unmap(name):
        if refusals:
            raise refusals.pop()
        removed.append(name)

    monkeypatch.setattr(Records, "read", lambda _, name: SimpleNamespace(name=name))
    monkeypatch.setattr(host, "Mappings", lambda: SimpleNamespace(unmap=unmap))

    devices.unmap("sd.vm-1-disk-0", "", DEADLINE_S)

    assert removed == ["sd.vm-1-disk-0"]
