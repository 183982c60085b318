"""The main job of Sheepdog, from an empty directory to a disk that survives a dead machine.

Three loopback addresses stand for three hosts. ``sheep init`` and ``sheep join`` make a cluster of them, as they do on
real hosts: with Raft, TLS, durable writes and NBD. A disk image is imported through NBD, a snapshot is taken, a clone
is made from it and changed. Then one sheep (storage daemon) is killed with ``kill -9`` and everything is read back
through another one and compared by SHA-256. All of it happens in a temporary directory on free ports; nothing is left
when the program ends, also after Ctrl-C.

Run it with ``./demo``, or in an environment where the packages are installed: ``python examples/main_job.py``.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.boot_image import NoBootImage, fetch_packages
from sheepdog.testing.processes.cluster import ClusterFailure, reserve_port, run_python, wait_until

MiB = 1 << 20
CHANGE_OFFSET = 1 * MiB
CHANGE_BYTES = 256 * 1024
SECTOR_BYTES = 512
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
WAIT_S = 60.0


class Story:
    """Prints what happens, with the time that each step took."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self._step = 0

    def tell(self, sentence: str) -> None:
        """A step begins."""
        self._step += 1
        print(f"[{time.monotonic() - self.began:5.1f} s] {self._step:2}. {sentence}", flush=True)

    def note(self, sentence: str) -> None:
        """Something worth knowing about the current step."""
        print(f"              {sentence}", flush=True)


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


# ---- the hosts


class Host:
    """One host: an address, a configuration file and a directory for its data, below ``place``."""

    def __init__(self, address: str, port: int, place: Path) -> None:
        self.address = address
        self.port = port
        self.config = place / "sheep.toml"
        self.directory = place / "data"

    def run(self, program: str, *words: str, stdin: bytes = b"") -> bytes:
        """Runs ``sheep`` or ``dog`` as the operator of this host would, and returns its output.

        :raises ClusterFailure: the program failed.
        """
        # Variables such as SHEEPDOG_DOG_ADDR could send dog to a real cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SHEEPDOG_")}
        environment["SHEEPDOG_CONFIG"] = str(self.config)
        command = run_python(f"sheepdog_cli.{program}", *words)
        done = subprocess.run(command, input=stdin, env=environment, capture_output=True, check=False)
        if done.returncode != 0:
            said = (done.stdout[-2000:] + done.stderr).decode(errors="replace")
            raise ClusterFailure(f"{program} {words[0]} on {self.address} ended with {done.returncode}:\n{said}")
        return done.stdout

    def set_up(self, *words: str) -> str:
        """Runs ``sheep init`` or ``sheep join``, and returns its output."""
        where = ("--address", self.address, "--port", str(self.port), "--directory", str(self.directory))
        return self.run("sheep", *words, *where, "--config", str(self.config), "--no-service", "--yes").decode()

    def dog(self, *words: str, stdin: bytes = b"") -> bytes:
        """Runs ``dog``, which finds the sheep of this host in the configuration file."""
        return self.run("dog", *words, stdin=stdin)

    @property
    def nbd(self) -> str:
        """``host:port`` of its NBD server."""
        return str(tomllib.loads(self.config.read_text())["nbd"])

    def members(self) -> int:
        """How many members its sheep sees."""
        return len(self.dog("node", "list", "-r").splitlines())

    def sees_health(self) -> bool:
        """Whether ``dog cluster health`` finds nothing wrong."""
        try:
            self.dog("cluster", "health")
        except ClusterFailure:
            return False
        return True

    def kill(self) -> None:
        """``kill -9`` for its sheep, also for one that is still starting and has not written its pid anywhere."""
        while pids := self._processes():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)

    def _processes(self) -> list[int]:
        """The processes that were started with ``--config`` and this host's configuration file."""
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):  # it has ended meanwhile
                if b"\0--config\0%s\0" % bytes(self.config) in path.read_bytes():
                    found.append(int(path.parent.name))
        return found


def hold_port(stack: ExitStack) -> int:
    """A port that is free on all addresses. Sheep can listen on it, and the kernel gives it to no other process."""
    return int(stack.enter_context(reserve_port(host="")).getsockname()[1])


def driver_spec(name: str, base: Path, stack: ExitStack) -> str:
    """The argument of ``sheep init --driver``. A server that the driver needs runs until ``stack`` is closed."""
    if name == "raft":
        return f"raft:{hold_port(stack)}"
    if name == "local":
        return f"local:{base / 'cluster'}"
    try:
        from sheepdog.testing.processes.services import driver_specs
    except ModuleNotFoundError as error:
        raise ClusterFailure(f"driver {name!r} needs the test tools here ({error}); ./check installs them") from None
    return driver_specs(name, 1, base, stack)[0]


# ---- the image


def make_image(directory: Path, story: Story) -> Path:
    """A raw disk image: a bootable one from a Debian package, else a file system made here, else generated bytes."""
    target = directory / "disk.img"
    try:
        root = fetch_packages(["grub-rescue-pc"], directory / "package")
        shutil.copy(root / "usr/lib/grub-rescue/grub-rescue-usb.img", target)
        story.note("a bootable GRUB rescue disk from the Debian package grub-rescue-pc")
    except (NoBootImage, OSError) as error:
        story.note(f"no bootable image can be downloaded here ({str(error).splitlines()[0][:90]})")
        if not make_file_system(directory, target):
            target.write_bytes(random.Random(20).randbytes(8 * MiB) + bytes(4 * MiB))
            story.note("generated bytes instead")
        else:
            story.note("an ext4 file system with the sources of this example instead")
    with target.open("ab") as image:  # block devices have whole sectors
        image.truncate(max(8 * MiB, -(-target.stat().st_size // SECTOR_BYTES) * SECTOR_BYTES))
    return target


def make_file_system(directory: Path, target: Path) -> bool:
    """``target`` is an ext4 file system with files in it, if this machine can make one."""
    program = shutil.which("mkfs.ext4")
    if program is None:
        return False
    files = directory / "files"
    shutil.copytree(Path(__file__).parent, files, ignore=shutil.ignore_patterns("__pycache__"))
    command = [program, "-q", "-F", "-d", str(files), str(target), "16M"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


# ---- NBD


def import_image(image: Path, host: Host, volume: str, story: Story) -> None:
    """The volume has the content of the image; written through the NBD front end of one host."""
    qemu_img = shutil.which("qemu-img")
    if qemu_img is not None:
        command = [qemu_img, "convert", "-n", "-f", "raw", "-O", "raw", str(image), f"nbd://{host.nbd}/{volume}"]
        story.note(" ".join(["qemu-img", *command[1:]]))
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise ClusterFailure(f"qemu-img ended with {done.returncode}: {done.stderr}")
        return
    story.note("qemu-img is not installed (Debian: qemu-utils), so our own NBD client does the work")
    with NbdClient.connect(host.nbd) as disk, image.open("rb") as source:
        disk.go(volume)
        offset = 0
        while data := source.read(MiB):
            disk.write(offset, data)
            offset += len(data)
        disk.flush()


def read_by_nbd(host: Host, volume: str, length: int) -> bytes:
    """The first ``length`` bytes of a volume, through the NBD front end of one host."""
    with NbdClient.connect(host.nbd) as disk:
        disk.go(volume)
        return disk.read(0, length)


# ---- the job


def make_cluster(hosts: Sequence[Host], driver: str, store: str, redundancy: str, story: Story) -> None:
    """The hosts are one cluster: the first one creates it, and the others join with the token that it printed."""
    first, *others = hosts
    story.tell(f"sheep init --copies {redundancy}, on host {first.address}")
    token = first.set_up("init", "--driver", driver, "--copies", redundancy).split("sheep join ")[1].split()[0]
    if store != "plain":
        story.note(f"dog cluster format --store {store} --copies {redundancy}")
        first.dog("cluster", "format", "--store", store, "--copies", redundancy, stdin=b"yes\n")
    for host in others:
        story.tell(f"sheep join {token[:16]}..., on host {host.address}")
        said = host.set_up("join", token)
        story.note(next(line for line in said.splitlines() if line.startswith("The cluster has")))
    wait_until(first.sees_health, "a healthy cluster", timeout_s=WAIT_S)


def main_job(hosts: Sequence[Host], image: Path, story: Story) -> list[tuple[str, bool]]:
    """Runs the whole story; returns (what was compared, whether it was right)."""
    first, second, third = hosts
    content = image.read_bytes()
    size = len(content)

    story.tell(f"dog vdi create disk {size}, and the image goes in through NBD of host {first.address}")
    first.dog("vdi", "create", "disk", str(size))
    import_image(image, first, "disk", story)
    story.note(f"{size / MiB:.1f} MiB, SHA-256 {sha256(content)[:16]}...")

    story.tell("a snapshot of the disk, and a clone from the snapshot")
    first.dog("vdi", "snapshot", "-s", "installed", "disk")
    first.dog("vdi", "clone", "-s", "installed", "disk", "clone")

    story.tell(f"{CHANGE_BYTES // 1024} KiB are changed in the clone; the disk and its snapshot must not notice")
    change = random.Random(7).randbytes(CHANGE_BYTES)
    first.dog("vdi", "write", "clone", str(CHANGE_OFFSET), str(CHANGE_BYTES), stdin=change)
    changed = content[:CHANGE_OFFSET] + change + content[CHANGE_OFFSET + CHANGE_BYTES :]
    for line in first.dog("vdi", "list").decode().splitlines():
        story.note(line)

    story.tell(f"kill -9 for the sheep of host {first.address}, where the cluster was created")
    first.kill()

    story.tell(f"everything is read back through host {third.address}, while the cluster repairs itself")

    def dog_read(host: Host, *words: str) -> str:
        return sha256(host.dog("vdi", "read", *words, "0", str(size)))

    results = [
        ("disk, by dog", dog_read(third, "disk") == sha256(content)),
        ("disk, by NBD", sha256(read_by_nbd(third, "disk", size)) == sha256(content)),
        ("snapshot, by dog", dog_read(third, "-s", "installed", "disk") == sha256(content)),
        ("clone, by dog", dog_read(third, "clone") == sha256(changed)),
        ("clone, by NBD", sha256(read_by_nbd(third, "clone", size)) == sha256(changed)),
    ]

    story.tell("the two other hosts go on alone; then the killed sheep starts again and catches up")
    wait_until(lambda: second.members() == 2, "the killed sheep to be dropped", timeout_s=WAIT_S)
    first.run("sheep", "--config", str(first.config))
    wait_until(first.sees_health, "a healthy cluster", timeout_s=WAIT_S)
    story.note(f"hosts in the cluster: {first.members()}; 'dog cluster health' reports no problems")
    results.append(("clone, by dog from the restarted sheep", dog_read(first, "clone") == sha256(changed)))
    return results


def summary(results: list[tuple[str, bool]], size: int, story: Story) -> bool:
    """Prints it; returns whether all is well."""
    print(f"\n{'compared by SHA-256 with what was written':45} result")
    for what, right in results:
        print(f"  {what:43} {'identical' if right else 'DIFFERENT'}")
    good = all(right for _, right in results)
    verdict = "Nothing was lost." if good else "SOMETHING WENT WRONG."
    print(f"\n{verdict} {len(results)} reads of {size / MiB:.1f} MiB, {time.monotonic() - story.began:.1f} s in all.")
    return good


def main() -> int:
    """The program. 0: all reads were right; 1: something was not; 130: interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--image", type=Path, help="a raw disk image to use instead of a downloaded one")
    parser.add_argument(
        "--driver", default="raft", choices=("raft", "local", "zk", "etcd", "corosync"), help="cluster driver"
    )
    parser.add_argument("--store", default="plain", help="store layout: plain (default) or tree")
    parser.add_argument("--redundancy", default="3", help="copies or strips: 3 (default), 2, 2:1")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    base = Path(tempfile.mkdtemp(prefix="sheepdog-demo-"))
    story = Story()
    try:
        story.tell("a disk image to work with")
        image = make_image(base, story) if options.image is None else options.image
        with ExitStack() as stack:
            driver = driver_spec(options.driver, base, stack)
            port = hold_port(stack)
            hosts = [Host(address, port, base / address) for address in ADDRESSES]
            for host in hosts:
                stack.callback(host.kill)
            redundancy = {"copies": "3", "ec": "2:1"}.get(options.redundancy, options.redundancy)
            make_cluster(hosts, driver, options.store, redundancy, story)
            results = main_job(hosts, image, story)
        return 0 if summary(results, image.stat().st_size, story) else 1
    except KeyboardInterrupt:
        print("\ninterrupted; cleaning up", flush=True)
        return 130
    except ClusterFailure as failure:
        print(f"\n{failure}", file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(base, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
