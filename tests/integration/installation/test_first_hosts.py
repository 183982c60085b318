"""From bare hosts to a cluster, by what docs/getting-started.md says; each host has a network of its own."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from bare_hosts import Hosts
from installing import Installation, copy_checkout
from tests.support.virtual_machine import VirtualMachine

from sheepdog.testing.processes import network
from sheepdog.testing.processes.boot_image import IMAGE_BYTES, NoBootImage, build_boot_image
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.installs, pytest.mark.timeout(600)]

MiB = 1 << 20
BOOT_S = 120
IMAGE = b"".join(number.to_bytes(8, "big") for number in range(9 * MiB // 8))


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where the programs are that were installed from wheels."""
    place = tmp_path_factory.mktemp("installed")
    installation = Installation(place / "venv")
    installation.install_wheels(copy_checkout(place / "sheepdog"))
    installation.check()
    return installation.programs


@pytest.fixture
def hosts(tmp_path: Path, programs: Path) -> Iterator[Hosts]:
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    for program, package in (("qemu-img", "qemu-utils"), ("qemu-system-x86_64", "qemu-system-x86")):
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install {package})")
    with network.Network(4) as wires:
        made = Hosts(wires, tmp_path, programs)
        try:
            yield made
        finally:
            for host in range(wires.count):
                if (pid := made.pid(host)) is not None:
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def boot_image(tmp_path: Path) -> Path:
    image, work = tmp_path / "boot.img", tmp_path / "work"
    work.mkdir()
    try:
        build_boot_image(image, work, secret="of the operator")
    except NoBootImage as error:
        missing_service(f"no boot image: {error}")
    return image


def test_three_hosts_and_one_more(hosts: Hosts, boot_image: Path, tmp_path: Path) -> None:
    """Three hosts are a cluster after one command each. It survives the loss of the first one, says so, and is whole
    again after a fourth took its place; the lost one may come back. A virtual machine works through all of it."""
    token = hosts.done(0, "sheep", "init", *hosts.place(0)).split("sheep join ")[1].split()[0]
    two = hosts.done(1, "sheep", "join", token, *hosts.place(1))
    three = hosts.done(2, "sheep", "join", "-", *hosts.place(2), typed=token.encode())
    assert "Until a third host joins" in two and "tolerates the failure of 1 host." in three
    hosts.done(0, "dog", "vdi", "create", "web", "64M")
    (hosts.base / "disk.img").write_bytes(IMAGE)
    image, volume = str(hosts.base / "disk.img"), "nbd://127.0.0.1:10809/web"
    hosts.done(0, "qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", image, volume)
    hosts.done(1, "dog", "vdi", "create", "guest", str(IMAGE_BYTES))
    disk = "nbd://127.0.0.1:10809/guest"
    hosts.done(1, "qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", str(boot_image), disk)
    hosts.wait_healthy(0)

    drive = f"file={disk},file.reconnect-delay=7200,format=raw"
    with VirtualMachine(drive, tmp_path, prefix=hosts.wires.command(1)) as guest:
        guest.wait_line(lambda line: line.startswith("vm booted"), BOOT_S)
        _lose_and_replace_the_first(hosts)
        guest.wait_rounds(guest.rounds() + 3)


def _lose_and_replace_the_first(hosts: Hosts) -> None:
    hosts.kill(0)
    lost = f"{hosts.wires.host(0)}:7000 has been down since"
    wait_until(lambda: lost in hosts.run(1, "dog", "cluster", "health").stdout.decode(), lost, timeout_s=60)
    degraded = hosts.run(1, "dog", "cluster", "health").returncode
    read = hosts.run(2, "dog", "vdi", "read", "web", "0", str(len(IMAGE))).stdout
    fresh = hosts.done(2, "sheep", "init", "--show-token").strip()
    four = hosts.done(3, "sheep", "join", fresh, *hosts.place(3))
    hosts.wait_healthy(3)
    hosts.done(0, "sheep", "--config", str(hosts.base / "0.etc" / "sheep.toml"))
    hosts.wait_healthy(0)
    again = hosts.done(0, "dog", "cluster", "driver")

    assert degraded == 1 and read == IMAGE
    assert hosts.run(3, "dog", "vdi", "read", "web", "0", str(len(IMAGE))).stdout == IMAGE
    assert "has 3 hosts" in four and "tolerates the failure of 1 host." in four
    assert "follower" in again and all(f"{hosts.wires.host(host)}:7100" in again for host in (1, 2, 3))


def test_goes_on(hosts: Hosts) -> None:
    """A setup names what interrupted it. Once that is gone, the same command resumes, and repeats no finished step."""
    place = hosts.base / "0"
    (place / "obj").mkdir(parents=True)
    with open(place / "lock", "w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        failed = hosts.run(0, "sheep", "init", *hosts.place(0))
    secret = (hosts.base / "0.etc" / "secret").read_bytes()
    done = hosts.done(0, "sheep", "init")
    refused = hosts.run(0, "sheep", "init")

    assert failed.returncode == 1 and str(place) in failed.stderr.decode()
    assert "Every local user can use all volumes" in done.splitlines()[-1]
    assert "Resuming with" in done and hosts.done(0, "sheep", "init", "--show-token").strip() in done
    assert (hosts.base / "0.etc" / "secret").read_bytes() == secret
    assert refused.returncode == 1 and b"already has a sheep" in refused.stderr
    assert hosts.run(0, "dog", "cluster", "health").returncode == 0
