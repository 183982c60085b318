"""ext4 on a mapped volume, with a real kernel."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from mapping_guest import DOG, Host, make_host
from tests.support.linux_guest import ANSWER_S

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]

MiB = 1 << 20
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


@pytest.fixture
def guest(tmp_path) -> Iterator[Host]:
    with closing(make_host(tmp_path, "fio", "fio")) as made:
        yield made


def wait_pass(guest: Host) -> None:
    """fio finishes the pass that it is in, so no request is lost."""
    guest.until(f"[ -e /run/fio.result ] || [ $(cat /run/passes) -gt {int(guest.run('cat /run/passes'))} ]")
    assert guest.run("[ ! -e /run/fio.result ] || cat /run/fio.result /run/fio.log") == ""


def errors(guest: Host) -> str:
    return guest.run("dmesg | grep -E 'I/O error|EXT4-fs (error|warning)|Aborting journal' || true")


def test_file_system_survives(guest: Host, fresh_cluster) -> None:
    """ext4 and fio see no error while the sheep and the mapper are killed, and the volume is renamed and enlarged."""
    cluster = fresh_cluster(3, nbd=True)
    cluster.format()
    cluster.dog("vdi", "create", "data", "64M")
    guest.boot(systemd=False)
    mapped = guest.map(cluster, "data")
    assert (mapped["link"], mapped["size"], mapped["state"]) == ("/dev/sheepdog/data", 64 * MiB, "connected")
    guest.run("mkfs.ext4 -q -b 4096 /dev/sheepdog/data; mount /dev/sheepdog/data /mnt; echo before >/mnt/note; sync")
    cluster.dog("vdi", "snapshot", "-s", "first", "data")
    guest.run(f"echo 0 >/run/passes; cat >/run/fio.sh <<'END'{FIO}END\nsh /run/fio.sh >/run/fio.err 2>&1 &")
    wait_pass(guest)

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
    wait_pass(guest)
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
    wait_pass(guest)

    code, refusal = guest.attempt(f"{DOG} vdi unmap renamed")
    assert code == 1 and f"{mapped['device']} is mounted on /mnt" in refusal
    guest.run("touch /run/enough")
    guest.until("[ -e /run/fio.result ]")
    assert guest.run("cat /run/fio.result") == "ok\n"
    guest.run("umount /mnt; e2fsck -fn /dev/sheepdog/data")
    assert errors(guest) == ""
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
