"""A host of the tutorial loses its only data disk under a running guest, with real systemd, QEMU and mail."""

from functools import partial

import pytest
from guide_hosts import HEALTHY, WAIT_S, bare_hosts
from message_servers import mail_server
from tests.faults.upgrades import install_release
from tests.guides import blocks
from writing_guest import guest

from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

DRIVE = "file=nbd+unix:///guest?socket=/run/sheepdog/nbd.sock,format=raw,if=virtio,cache=none"


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        yield made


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

        with guest(hosts, 2, DRIVE) as works:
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
    """The guide upgrades the hosts, and repairs their units, so a boot no longer needs the data disk."""
    hosts.release = install_release("1.4.0", tmp_path / "released").parent
    hosts.values["$(dog vdi drive web01)"] = DRIVE.replace("guest", "web01")  # that release lacks the command
    hosts.start_tutorial()
    assert "sheepdog-disks" in hosts.run(2, "systemctl show -P RequiresMountsFor sheepdog").stdout.decode()

    hosts.upgrade_stopped()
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
