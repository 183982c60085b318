"""XFS on three NVMe paths, with the real Linux host and nvme-cli."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import closing

import pytest
from tests.support.linux_guest import ANSWER_S, HOST, LinuxGuest, build_guest_image

from sheepdog.client.management import Client
from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]

MiB = 1 << 20
KERNEL = "linux-image-6.12-amd64"  # Debian builds its kernel 6.1 without DH-HMAC-CHAP
NQN = "nqn.2014-08.org.example:guest"
PATIENT = "--ctrl-loss-tmo=-1 --reconnect-delay=2"
# Each pass writes other data and verifies it. Direct I/O keeps small and large requests in flight.
FIO = """
n=0
until [ -e /run/enough ]; do
  n=$((n + 1))
  fio --directory=/mnt --rw=randwrite --size=2m --verify=pattern --verify_pattern="%o\\"pass$n\\"" --verify_fatal=1 \\
    --verify_state_save=0 --thread --output=/run/fio.log \\
    --name=direct --ioengine=libaio --direct=1 --iodepth=16 --bssplit=4k/80:32k/15:256k/5 \\
    --name=buffered --bs=16k --fsync=16 || { echo failed >/run/fio.result; exit; }
  echo $n >/run/passes.new && mv /run/passes.new /run/passes
done
echo ok >/run/fio.result
"""


@pytest.fixture
def guest(tmp_path) -> Iterator[LinuxGuest]:
    for program, package in (("fio", "fio"), ("nvme", "nvme-cli"), ("mkfs.xfs", "xfsprogs")):
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install {package})")
    (tmp_path / "image").mkdir()
    try:
        made = LinuxGuest(build_guest_image(tmp_path / "image", kernel=KERNEL, drivers=("nvme_tcp", "xfs")), tmp_path)
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
    with closing(made):
        yield made


def wait_pass(guest: LinuxGuest) -> None:
    """fio finishes the pass that it is in, so no request is lost."""
    guest.until(f"[ -e /run/fio.result ] || [ $(cat /run/passes) -gt {int(guest.run('cat /run/passes'))} ]")
    assert guest.run("[ ! -e /run/fio.result ] || cat /run/fio.result /run/fio.log") == ""


def active_sheep(guest: LinuxGuest, cluster: SheepCluster) -> int:
    """The index of the sheep with the optimized path, once all three paths are live."""
    optimized = "grep -lx optimized /sys/block/nvme*c*/ana_state"
    guest.until(f"[ $(grep -lx live /sys/class/nvme/*/state | wc -l) = 3 ] && [ $({optimized} | wc -l) = 1 ]")
    address = guest.run(f"cat $(dirname $({optimized} | head -1))/device/address")
    return next(sheep.index for sheep in cluster.sheep if f"trsvcid={port(sheep)}," in address)


def port(sheep) -> str:
    return sheep.nvme_address.rpartition(":")[2]


def errors(guest: LinuxGuest) -> list[str]:
    """What the kernel has logged. It drops a read-ahead with its path, which no program notices."""
    lines = guest.run("dmesg | grep -E 'I/O error|XFS.*([Cc]orrupt|[Ss]hutting down)' || true").splitlines()
    return [line for line in lines if not re.search(r"\(READ\) flags 0x\w*80700 ", line)]


def with_faults(guest: LinuxGuest, cluster: SheepCluster, device: str) -> None:
    """Three paths lose their active one three times, while the volume is snapshotted and enlarged."""
    guest.run(f"echo 0 >/run/passes; cat >/run/fio.sh <<'END'{FIO}END\nsh /run/fio.sh >/run/fio.err 2>&1 &")
    wait_pass(guest)
    for fault, policy in (("kill", "numa"), ("freeze", "numa"), ("kill", "round-robin")):
        guest.run(f"echo {policy} | tee /sys/class/nvme-subsystem/*/iopolicy")  # the last one tries both standby paths
        victim = active_sheep(guest, cluster)
        cluster.pause(victim)  # so that it has requests in flight
        guest.until("grep -Evq '^ *[0-9]+ +0$' /sys/block/nvme*c*/inflight || [ -e /run/fio.result ]")
        if fault == "kill":
            cluster.kill(victim)
        wait_pass(guest)
        cluster.wait_members(timeout_s=ANSWER_S)
        cluster.dog("vdi", "snapshot", "data", timeout_s=ANSWER_S)
        if fault == "kill":
            cluster.restart(victim, wait=False)
        else:
            cluster.dog("vdi", "resize", "data", "1G", timeout_s=ANSWER_S)
            guest.until(f"[ $(blockdev --getsize64 {device}) = {1024 * MiB} ]")
            guest.run("xfs_growfs /mnt; fallocate -l 600M /mnt/filler")
            cluster.resume(victim)  # with the requests that the guest has repeated elsewhere
        cluster.wait_recovered(timeout_s=ANSWER_S)
    wait_pass(guest)
    guest.run("touch /run/enough")
    guest.until("[ -e /run/fio.result ]")
    assert guest.run("cat /run/fio.result") == "ok\n"


def test_multipath(guest: LinuxGuest, fresh_cluster) -> None:
    """XFS and fio see no error while sheep are killed and frozen. Digests, authentication and a detach work too."""
    cluster = fresh_cluster(3, nvme=f"advertise={HOST}")
    cluster.format()
    cluster.dog("vdi", "create", "data", "320M")
    cluster.dog("vdi", "attach", "data", NQN)
    with cluster.connect(timeout_s=ANSWER_S) as connection:
        target = Client(connection.request).nvme_target("data")
    portal = f"-t tcp -a {HOST} -s {port(cluster.sheep[0])}"
    guest.boot(systemd=False)

    def connect(command: str) -> str:
        guest.run(f"nvme {command} {portal} {PATIENT}")
        guest.until(f"grep -qx {target.uuid} /sys/block/nvme*/uuid")
        return guest.run("ls /dev/nvme*n1").strip()

    guest.run(f"echo {NQN} >/etc/nvme/hostnqn")
    device = connect("connect-all --nr-write-queues=1")
    guest.run(f"mkfs.xfs -q {device}; mount {device} /mnt; head -c 300000 /dev/urandom | tee /run/note >/mnt/note")
    with_faults(guest, cluster, device)
    guest.run(f"fstrim /mnt; umount /mnt; xfs_repair -n {device}; nvme disconnect-all")
    assert errors(guest) == []

    secrets = guest.run(f"nvme gen-dhchap-key -m 1 -n {NQN}; nvme gen-dhchap-key -m 3 -n {target.nqn}")
    ours, theirs = secrets.split()
    with cluster.connect(timeout_s=ANSWER_S) as connection:
        Client(connection.request).set_host_secrets(NQN, secrets)
    assert "Key was rejected" in guest.attempt(f"nvme connect {portal} -n {target.nqn} -S {theirs}")[1]
    device = connect(f"connect -n {target.nqn} --hdr-digest --data-digest -S {ours} -C {theirs}")
    guest.run(f"dmesg | grep -q 'controller authenticated'; mount {device} /mnt; cmp /run/note /mnt/note; umount /mnt")
    guest.run(f"blkdiscard -f -z -l 1M {device}; cmp -n {MiB} {device} /dev/zero")

    cluster.dog("vdi", "detach", "data", NQN)
    guest.until(f"[ ! -e {device} ]")


KERNEL_EVENTS = (  # as udev receives them
    "import socket; s = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, 15); s.bind((0, 1)); "
    'print("listening"); [print(s.recv(8192)) for _ in range(1000)]'
)


def test_persistent_discovery(guest: LinuxGuest, fresh_cluster) -> None:
    """Linux is told of new volumes. Of four nodes it connects three for each, and writes through the preferred one."""
    cluster = fresh_cluster(4, nvme=f"advertise={HOST}")
    cluster.format()
    portal = f"-t tcp -a {HOST} -s {port(cluster.sheep[0])}"
    guest.boot(systemd=False)
    guest.run(f"echo {NQN} >/etc/nvme/hostnqn; nvme connect-all {portal} {PATIENT} --persistent")
    guest.run(f"/usr/bin/python3 -uc '{KERNEL_EVENTS}' >/run/events 2>&1 &")
    guest.until("grep -q listening /run/events")

    with cluster.connect(timeout_s=ANSWER_S) as connection:
        api = Client(connection.request)
        for name in "abcd":
            api.attach(api.create_volume(name, MiB), NQN)
        targets = [api.nvme_target(name) for name in "abcd"]
    guest.until("grep -q NVME_AEN=0x70f002 /run/events")  # on which the udev rule of nvme-cli runs the next command
    guest.run(f"nvme connect-all {portal} {PATIENT} --device nvme0")

    guest.until("[ $(ls -d /sys/block/nvme*c* | wc -l) = 12 ]")
    paths = "for p in /sys/block/nvme*c*; do echo $(cat $p/uuid $p/ana_state $p/device/address); done"
    active = re.findall(r"(\S+) optimized \S*trsvcid=(\d+)", guest.run(paths))
    assert sorted(active) == sorted((target.uuid, str(target.portals[0].port)) for target in targets)
