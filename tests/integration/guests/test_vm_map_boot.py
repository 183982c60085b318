"""Mapped volumes across a shutdown and a boot, with a real kernel, systemd and udev."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from mapping_guest import DOG, Host, make_host

from sheepdog_map.edges.units import FORMER_MAPPER
from sheepdog_map.launchers import MAPPER, fstab_options

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]
UNIT = "/etc/systemd/system/sheepdog-map@kept.service"


@pytest.fixture
def guest(tmp_path) -> Iterator[Host]:
    with closing(make_host(tmp_path, "systemctl", "systemd")) as made:
        yield made


def test_boot_and_shutdown(guest: Host, fresh_cluster) -> None:
    """systemd restarts a mapper without unmounting, unmounts before the sheep stops, and mounts again after a boot."""
    cluster = fresh_cluster(3, nbd=True)
    cluster.format()
    for name in ("kept", "manual"):
        cluster.dog("vdi", "create", name, "16M")
    guest.boot(systemd=True)
    # This unit stands in for the sheep: it has the same ordering, and the cluster is unreachable once it has stopped.
    guest.run(f"""cat >/etc/systemd/system/sheepdog.service <<END
[Unit]
After=network-online.target remote-fs.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=ip link set eth0 down
END
ln -s ../sheepdog.service /etc/systemd/system/multi-user.target.wants/
echo '/dev/sheepdog/kept /mnt ext4 {fstab_options("kept")} 0 0' >/etc/fstab""")
    kept = guest.map(cluster, "--persistent", "kept")
    guest.map(cluster, "manual")
    guest.run("mkfs.ext4 -q /dev/sheepdog/kept; mkfs.ext4 -q /dev/sheepdog/manual")
    guest.run("systemctl start sheepdog.service mnt.mount; mount /dev/sheepdog/manual /srv")
    guest.run(f"kill -9 {kept['pid']}")
    guest.until(f"""! grep -q '"pid": {kept["pid"]}}}' /run/sheepdog-map/kept.status""")
    guest.run(f"sed -i s/{MAPPER}/{FORMER_MAPPER}/ {UNIT}; grep -q {FORMER_MAPPER} {UNIT}")  # as release 1.5 has it
    guest.run("mountpoint /mnt; echo not flushed yet | tee /mnt/note /srv/note")
    guest.power_off()

    assert "ordering cycle" not in guest.console() and "I/O error" not in guest.console()
    for name in ("kept", "manual"):
        content = cluster.dog("vdi", "read", name).stdout
        needs_recovery = content[1024 + 0x60] & 4  # in the superblock's incompatible features
        assert b"not flushed yet" in content and not needs_recovery, name

    cluster.dog("vdi", "rename", "kept", "moved")
    guest.boot(systemd=True)
    guest.until("mountpoint -q /mnt")
    assert guest.run("cat /mnt/note; ls /dev/sheepdog") == "not flushed yet\nkept\n"
    assert "ordering cycle" not in guest.console()
    guest.run(f"grep -q {MAPPER} {UNIT}")
    guest.run(f"umount /mnt; {DOG} vdi unmap moved")
    assert guest.run("find /etc/systemd/system /etc/udev /etc/sheepdog-map -name '*kept*'") == ""
    guest.until("[ $(cat /sys/block/nbd*/size | sort -u) = 0 ] && [ ! -L /dev/sheepdog/kept ]")
