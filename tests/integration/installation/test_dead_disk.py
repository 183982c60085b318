"""A host of the tutorial loses its only data disk under a running guest, with real systemd, QEMU and mail."""

from contextlib import contextmanager
from functools import partial

import pytest
from guide_hosts import HEALTHY, WAIT_S, WORK, bare_hosts
from message_servers import mail_server
from tests.faults.upgrades import install_release
from tests.guides import blocks

from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

SECTOR, SECTORS, STRIDE = 512, 1 << 15, 0x802
# A boot sector that writes itself to one odd sector after the other, and prints '.' for success and 'E' for an error.
CODE = bytes.fromhex(
    "31c0 8ed8"  # xor ax, ax; mov ds, ax
    "be407c c6440201"  # again: mov si, PACKET; mov byte [si + 2], 1
    "8144080208 8064097f"  # add word [si + 8], STRIDE; and byte [si + 9], 0x7f
    "b80043 b280 cd13"  # the extended write of the BIOS
    "b02e 7302 b045 e6e9"  # mov al, '.'; jnc +2; mov al, 'E'; out 0xe9, al
    "fb f4 ebdd"  # sti; hlt; jmp again
)
PACKET = bytes.fromhex("1000 0100 007c0000 0100000000000000")
BOOT = (CODE.ljust(0x40, b"\0") + PACKET).ljust(SECTOR - 2, b"\0") + b"\x55\xaa"


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        yield made


@contextmanager
def guest(hosts, host, options=""):
    """It writes throughout the block and sees no error, and its writes are stored. Gives a wait for further writes."""
    hosts.path(host, f"{WORK}/boot").write_bytes(BOOT)
    hosts.run(host, f"dog vdi create guest {SECTOR * SECTORS} && dog vdi write guest <boot")
    drive = f"file=nbd+unix:///guest?socket=/run/sheepdog/nbd.sock,format=raw,if=virtio,cache=none{options}"
    qemu = "/usr/bin/qemu-system-x86_64 -m 32 -nodefaults -display none -daemonize -pidfile qemu.pid"
    hosts.run(host, f"{qemu} -debugcon file:guest.out -drive '{drive},werror=report'")
    said = hosts.base / "work/guest.out"

    def works():
        before = len(said.read_bytes())
        wait_until(lambda: len(said.read_bytes()) > before + 20, "the guest's writes", timeout_s=WAIT_S)
        assert set(said.read_text()) == {"."}

    works()
    yield works
    works()
    hosts.run(host, "pid=$(cat qemu.pid); kill $pid; while kill -0 $pid; do sleep 0.1; done")
    stored = hosts.run(1, "dog vdi read guest").stdout
    sectors = [(1 + STRIDE * number) % SECTORS for number in range(1, len(said.read_bytes()) + 1)]
    assert [one for one in sectors if not stored.startswith(CODE, one * SECTOR)] == []


def main_pid(hosts, host):
    return hosts.run(host, "systemctl show -P MainPID sheepdog").stdout


def test_a_guest_outlives_the_only_disk_of_its_host(hosts):
    """One message names the disk, and after the runbook and a reboot without that disk, one says that all is well."""
    hosts.start_tutorial()
    hosts.run(1, HEALTHY)
    hosts.run(7, "true")
    with hosts.wires.beside(6):
        serving = mail_server("10.0.0.7")
    with serving as mail:
        hosts.values["mail.example.org?"] = f"{mail.place}?"
        hosts.values["dog notify add 'mailto"] = "dog notify add --after 15 'mailto"
        hosts.values["--name chat"] = f"--name chat <<<'mailto://{mail.place}?from=a@example.org&to=b@example.org'"
        hosts.follow(*blocks("monitoring.md", "## Messages"))
        assert {one["Subject"] for one in mail.received} == {"Sheepdog: test message"}
        mail.received.clear()
        (disk,) = hosts.json(2, "dog node md info")
        pid = main_pid(hosts, 2)

        with guest(hosts, 2) as works:
            hosts.break_disk(2, disk["path"])
            wait_until(lambda: mail.received, "a message", timeout_s=WAIT_S)
            works()
            hosts.follow(*blocks("runbooks.md", "## Replace a disk"))
            assert main_pid(hosts, 2) == pid
        hosts.reboot(2, without=["sdb"])
        assert hosts.is_whole(2)
        wait_until(lambda: len(mail.received) > 1, "the second message", timeout_s=WAIT_S)

    dead, well = mail.received
    assert all(part in dead.get_body(("plain",)).get_content() for part in ("host2", disk["device"], "md replace"))
    assert "disk" in dead["Subject"] and well["Subject"].endswith("healthy again")
    assert disk["path"] not in hosts.path(2, "/etc/fstab").read_text()


def test_hosts_of_release_1_4_outlive_their_disks_after_the_upgrade(hosts, tmp_path):
    """The guide upgrades the hosts under a guest, and repairs their units, so a boot no longer needs the data disk."""
    hosts.release = install_release("1.4.0", tmp_path / "released").parent
    hosts.start_tutorial()
    assert "sheepdog-disks" in hosts.run(2, "systemctl show -P RequiresMountsFor sheepdog").stdout.decode()
    steps, finish, *_ = blocks("upgrade.md")

    with guest(hosts, 2, ",file.reconnect-delay=3600") as works:
        for host in hosts.running:
            hosts.follow(steps, anywhere=host, before={"/opt/sheepdog/bin/pip": partial(hosts.upgrade, host)})
            works()
        hosts.run(1, HEALTHY)
        hosts.follow(finish)
    hosts.reboot(2, without=["sdb"])
    hosts.wait_health("md replace")

    assert hosts.has_image(2)
    hosts.follow(
        *blocks("runbooks.md", "## Replace a disk"), before={"dog node md replace": partial(name_by_path, hosts)}
    )
    assert hosts.is_whole(2)


def name_by_path(hosts):
    """The link /dev/sdb is gone with the disk, so the operator copies the path from the advice of health."""
    (disk,) = hosts.json(2, "dog node md info --drives")
    hosts.values["replace /dev/sdb"] = f"replace {disk['path']}"
