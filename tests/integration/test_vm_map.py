"""``dog vdi map`` with a real kernel. dog, the mapper and fio run in a guest, and the sheep on this machine."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from sheepdog.client.mapping.launchers import fstab_options
from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.linux_guest import ANSWER_S, HOST, GuestImage, LinuxGuest, build_guest_image
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]

MiB = 1 << 20
DOG = f"{sys.executable} -m sheepdog_cli.dog"
# Each pass writes other data and verifies it. Direct I/O keeps requests in flight, and buffered I/O uses the journal.
FIO = """
n=0
until [ -e /run/enough ]; do
  n=$((n + 1))
  fio --directory=/mnt --rw=randwrite --size=2m --verify=pattern --verify_pattern="%o\\"pass$n\\"" --verify_fatal=1 \\
    --verify_state_save=0 --thread --output=/run/fio.log \\
    --name=direct --ioengine=libaio --direct=1 --iodepth=16 --bsrange=4k-64k --name=buffered --bs=16k --fsync=16 \\
    || { echo failed >/run/fio.result; exit; }
  echo $n >/run/passes.new && mv /run/passes.new /run/passes
done
echo ok >/run/fio.result
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> GuestImage:
    for program in ("fio", "systemctl"):
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install fio systemd)")
    # The guest is slow to compile, so this machine writes the byte code.
    modules = [f"sheepdog.client.{name}" for name in ("mapping.process", "mapping.messages", "states")]
    modules += ["sheepdog_cli.dog", "sheepdog_cli.dog_commands.vdi_map"]
    subprocess.run([sys.executable, "-E", "-c", f"import {', '.join(modules)}"], check=True)
    try:
        return build_guest_image(tmp_path_factory.mktemp("guest"))
    except NoBootImage as error:
        missing_service(f"no guest image: {error}")


@pytest.fixture
def cluster(fresh_cluster) -> SheepCluster:
    """Three nodes that store data. The guest uses the last one."""
    made = fresh_cluster(3, nbd=True)
    made.format()
    return made


class Host(LinuxGuest):
    """The guest as a host that maps volumes."""

    def map(self, cluster: SheepCluster, *words: str) -> dict:
        sheep = cluster.sheep[2]
        place = f"-a {HOST} -p {sheep.port} --nbd {HOST}:{sheep.nbd_port}"
        return json.loads(self.run(f"{DOG} vdi map --json {place} {' '.join(words)}"))

    def until(self, condition: str) -> None:
        self.run(f"n=0; until {condition}; do n=$((n + 1)); [ $n -lt {ANSWER_S:.0f} ]; sleep 1; done")

    def status(self, name: str) -> dict:
        """The mapper's report. Reading it is much faster than running dog in the guest."""
        return json.loads(self.run(f"cat /run/sheepdog-map/{name}.status"))

    def wait_state(self, name: str, state: str) -> None:
        self.until(f"""grep -q '"state": "{state}"' /run/sheepdog-map/{name}.status""")

    def wait_pass(self) -> None:
        """fio finishes the pass that it is in, so no request is lost."""
        self.until(f"[ -e /run/fio.result ] || [ $(cat /run/passes) -gt {int(self.run('cat /run/passes'))} ]")
        assert self.run("[ ! -e /run/fio.result ] || cat /run/fio.result /run/fio.log") == ""

    def errors(self) -> str:
        return self.run("dmesg | grep -E 'I/O error|EXT4-fs (error|warning)|Aborting journal' || true")


@pytest.fixture
def guest(image: GuestImage, tmp_path) -> Iterator[Host]:
    try:
        made = Host(image, tmp_path)
    except NoBootImage as error:
        missing_service(str(error))
    with closing(made):
        yield made


def test_file_system_survives(cluster: SheepCluster, guest: Host) -> None:
    """ext4 and fio see no error while the sheep and the mapper are killed, and the volume is renamed and enlarged."""
    cluster.dog("vdi", "create", "data", "64M")
    guest.boot(systemd=False)
    mapped = guest.map(cluster, "data")
    assert (mapped["link"], mapped["size"], mapped["state"]) == ("/dev/sheepdog/data", 64 * MiB, "connected")
    guest.run("mkfs.ext4 -q -b 4096 /dev/sheepdog/data; mount /dev/sheepdog/data /mnt; echo before >/mnt/note; sync")
    cluster.dog("vdi", "snapshot", "-s", "first", "data")
    guest.run(f"echo 0 >/run/passes; cat >/run/fio.sh <<'END'{FIO}END\nsh /run/fio.sh >/run/fio.err 2>&1 &")
    guest.wait_pass()

    # The sheep dies with requests in flight. Meanwhile the mapper dies too, and another volume takes the name.
    cluster.pause(2)
    guest.until(f"! grep -Eq '^ *0 +0$' /sys/block/{mapped['device'].removeprefix('/dev/')}/inflight")
    cluster.kill(2)
    guest.wait_state("data", "connecting")
    guest.run(f"kill -9 {mapped['pid']}")
    cluster.wait_members(timeout_s=ANSWER_S)
    cluster.dog("vdi", "rename", "data", "renamed", timeout_s=ANSWER_S)
    cluster.dog("vdi", "create", "data", "64M", timeout_s=ANSWER_S)
    cluster.restart(2)
    guest.wait_pass()
    guest.wait_state("data", "connected")
    status = guest.status("data")
    assert status["volume"] == "renamed" and status["pid"] != mapped["pid"]

    # The mapper dies while its connection lives. The next one enlarges the device, and notices the sheep's restart.
    guest.run(f"kill -9 {status['pid']}")
    cluster.dog("vdi", "resize", "renamed", "256M")
    guest.until(f"[ $(blockdev --getsize64 /dev/sheepdog/data) = {256 * MiB} ]")
    guest.run("resize2fs /dev/sheepdog/data; fallocate -l 100M /mnt/filler; yes | head -c 1M >/mnt/far; sync")
    guest.run("dd if=/dev/sheepdog/data of=/dev/null bs=1M skip=255 iflag=direct")
    assert cluster.stop(2) == 0
    cluster.restart(2)
    guest.wait_pass()

    code, refusal = guest.attempt(f"{DOG} vdi unmap renamed")
    assert code == 1 and f"{mapped['device']} is mounted on /mnt" in refusal
    guest.run("touch /run/enough")
    guest.until("[ -e /run/fio.result ]")
    assert guest.run("cat /run/fio.result") == "ok\n"
    guest.run("umount /mnt; e2fsck -fn /dev/sheepdog/data")
    assert guest.errors() == ""
    assert not any(cluster.dog("vdi", "read", "data", "0", str(MiB)).stdout), "the namesake was written to"

    snapshot = guest.map(cluster, "-s", "first", "--timeout", "1", "renamed")
    assert (snapshot["link"], guest.run(f"blockdev --getro {snapshot['link']}")) == (
        "/dev/sheepdog/renamed@first",
        "1\n",
    )
    assert guest.run(f"mount -o ro,noload {snapshot['link']} /mnt; cat /mnt/note") == "before\n"

    # Without the sheep, a read fails after the timeout. Without a timeout, it waits until a forced unmap.
    assert cluster.stop(2) == 0
    guest.wait_state("data", "connecting")
    guest.wait_state("renamed@first", "connecting")
    read = "dd of=/dev/null count=1 iflag=direct"
    guest.run(f"exec 3</dev/sheepdog/data; ({read} <&3 || touch /run/failed) >/dev/null 2>&1 &")
    assert "Input/output error" in guest.attempt(f"{read} if={snapshot['link']}")[1]
    last = guest.status("data")["pid"]
    guest.run(f"[ ! -e /run/failed ]; {DOG} vdi unmap --force /dev/sheepdog/data")
    guest.until(f"[ -e /run/failed ] && [ ! -e /proc/{last}/exe ]")
    assert guest.run("find /dev/sheepdog /run/sheepdog-map -name 'data*'") == ""


def test_boot_and_shutdown(cluster: SheepCluster, guest: Host) -> None:
    """systemd restarts a mapper without unmounting, unmounts before the sheep stops, and mounts again after a boot."""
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
    guest.run(f"umount /mnt; {DOG} vdi unmap moved")
    assert guest.run("find /etc/systemd/system /etc/udev /etc/sheepdog-map -name '*kept*'") == ""
    guest.until("[ $(cat /sys/block/nbd*/size | sort -u) = 0 ] && [ ! -L /dev/sheepdog/kept ]")
