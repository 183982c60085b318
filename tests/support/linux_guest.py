"""A Linux guest that runs the programs of this machine on a kernel of its own, for tests that need kernel drivers.

Debian's kernel boots under QEMU without KVM. The guest's root is this machine's file system, shared read-only by 9p,
below an overlay on a small disk, so its changes survive its reboots and never reach this machine. It has none of this
machine's services. It reaches this machine's loopback at ``HOST``, and runs the shell commands that the test sends
over a serial port.
"""

from __future__ import annotations

import base64
import gzip
import lzma
import os
import shutil
import socket
import subprocess
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.virtual_machine import MachineFailure, find_qemu

from sheepdog.testing.processes import boot_image
from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.cluster import wait_until

HOST = "10.0.2.2"  # of QEMU's user-mode network
ANSWER_S = 600.0  # an emulated processor on a loaded machine
DISK_BYTES = 256 << 20

_MODULES = ("virtio_pci", "virtio_blk", "virtio_net", "9pnet_virtio", "9p", "overlay", "crc32c_generic", "ext4", "nbd")
_MODULE_DIRECTORIES = (
    "/drivers/virtio/", "/drivers/block/", "/drivers/nvme/", "failover", "virtio_net", "/net/9p/", "/kernel/lib/",
)  # fmt: skip
_FILE_SYSTEMS = (
    "/fs/9p/",
    "/fs/netfs/",
    "/fs/fscache/",
    "/fs/overlayfs/",
    "/fs/ext4/",
    "/fs/jbd2/",
    "/fs/xfs/",
    "mbcache",
    "crc32c",
)

_INIT = """#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in {modules}; do insmod /modules/$module; done
ip link set lo up
ip link set eth0 up
ip address add $address/24 dev eth0
mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t ext4 /dev/vda /disk
first=$([ -d /disk/upper ] || echo yes)
mkdir -p /disk/upper /disk/work
mount -t overlay -o lowerdir=/host,upperdir=/disk/upper,workdir=/disk/work root /root
if [ -n "$first" ]; then
  (cd /root/etc && rm -rf fstab systemd/system init.d rc?.d sheepdog sheepdog-map ../.dockerenv)
  (cd /extra && tar c $(find . ! -type d)) | tar x -C /root
fi
mount -t tmpfs run /root/run
mount --move /dev /root/dev
mount --move /proc /root/proc
mount -t sysfs sys /root/sys
exec switch_root /root $program
"""

# Each request is one line of base64. Each answer is the exit code and the output in base64.
_AGENT = """#!/bin/sh
exec </dev/ttyS1 >/dev/ttyS1
stty raw -echo
echo 0
while read -r request; do
  echo "$request" | base64 -d >/run/command
  rm -f /run/output
  sh -e /run/command </dev/null >/run/output 2>&1
  echo "$? $(base64 -w0 /run/output)"
done
"""

_AGENT_UNIT = """[Unit]
After=basic.target
[Service]
ExecStart=/agent
"""

# The rest of a boot only costs time.
_MASKED = """
    getty.target timers.target systemd-logind.service dbus.service dbus.socket systemd-tmpfiles-setup.service
    systemd-tmpfiles-setup-dev.service systemd-sysusers.service systemd-firstboot.service systemd-udev-trigger.service
    systemd-journal-flush.service systemd-journal-catalog-update.service systemd-random-seed.service ldconfig.service
    systemd-update-utmp.service systemd-update-utmp-runlevel.service systemd-binfmt.service systemd-sysctl.service
    systemd-modules-load.service systemd-machine-id-commit.service systemd-hwdb-update.service modprobe@.service
    dev-hugepages.mount dev-mqueue.mount sys-kernel-debug.mount sys-kernel-tracing.mount systemd-remount-fs.service
    proc-sys-fs-binfmt_misc.automount
"""


@dataclass(frozen=True, slots=True)
class GuestImage:
    """The files that a guest boots from."""

    kernel: Path
    initrd: Path


@dataclass(frozen=True, slots=True)
class Wire:
    """A tap device for the guest's network card.

    :param prefix: of QEMU's command line, to run it in the network namespace of the device.
    :param address: of the guest, in a network of 256 addresses.
    """

    prefix: Sequence[str]
    tap: str
    address: str


def build_guest_image(directory: Path, *, kernel: str = "linux-image-amd64", drivers: Sequence[str] = ()) -> GuestImage:
    """Makes the files in an empty directory, from Debian packages that it downloads.

    :param kernel: the meta-package of the kernel.
    :param drivers: further modules that the guest loads.
    :raises NoBootImage: a package or a tool is missing.
    """
    root = boot_image.fetch_packages(["busybox-static", "udev"], directory)
    kernel_root = _unpack_kernel(directory, kernel)
    (tree,) = kernel_root.glob("**/lib/modules/*")
    modules = boot_image.module_order(tree, (*_MODULES, *drivers))
    busybox = next(path for path in (root / "bin/busybox", root / "usr/bin/busybox") if path.exists())
    files = {
        "init": _INIT.format(modules=" ".join(path.name for path in modules)).encode(),
        "bin/busybox": busybox.read_bytes(),
        **{f"modules/{path.name}": path.read_bytes() for path in modules},
        "extra/agent": _AGENT.encode(),
        "extra/etc/systemd/system/agent.service": _AGENT_UNIT.encode(),
    }
    links = {f"extra/etc/systemd/system/{unit}": "/dev/null" for unit in _MASKED.split()}
    wants = "extra/etc/systemd/system/multi-user.target.wants"
    links[f"{wants}/agent.service"] = "../agent.service"
    links[f"{wants}/remote-fs.target"] = "/lib/systemd/system/remote-fs.target"
    links["extra/usr/lib/systemd/systemd-udevd"] = "/usr/bin/udevadm"
    for path in (root / "bin/udevadm", *root.glob("lib/systemd/system/**/systemd-udevd*")):
        name = f"extra/usr/{path.relative_to(root)}"
        if path.is_symlink():
            links[name] = os.readlink(path)
        else:
            files[name] = path.read_bytes()
    for rules in ("60-block.rules", "60-persistent-storage.rules", "99-systemd.rules"):
        if (path := root / "lib/udev/rules.d" / rules).exists():
            files[f"extra/usr/lib/udev/rules.d/{rules}"] = path.read_bytes()
    parents = {str(parent) for name in (*files, *links) for parent in Path(name).parents[:-1]}
    entries = [(name, 0o040755, b"") for name in sorted({*parents, "dev", "proc", "host", "disk", "root"})]
    entries += [(name, 0o100644 if "." in name else 0o100755, data) for name, data in files.items()]
    entries += [(name, 0o120777, target.encode()) for name, target in links.items()]
    image = GuestImage(next(kernel_root.glob("boot/vmlinuz-*")), directory / "initrd")
    image.initrd.write_bytes(gzip.compress(boot_image.cpio(entries), compresslevel=1, mtime=0))
    return image


def _unpack_kernel(directory: Path, meta_package: str) -> Path:
    """Unpacks the kernel and a few of its modules. Debian's smaller cloud kernel has no 9p."""
    root = directory / "kernel"
    root.mkdir()
    boot_image.run_tool(["apt-get", "download", "-q", boot_image.kernel_package(meta_package)], cwd=root)
    (package,) = root.glob("*.deb")
    with subprocess.Popen(["dpkg-deb", "--fsys-tarfile", str(package)], stdout=subprocess.PIPE) as unpacker:
        with tarfile.open(fileobj=unpacker.stdout, mode="r|", bufsize=1 << 20) as archive:
            for member in archive:
                wanted = any(part in member.name for part in ("/vmlinuz-", *_MODULE_DIRECTORIES, *_FILE_SYSTEMS))
                if wanted and member.isfile() and (data := archive.extractfile(member)) is not None:
                    path = root / member.name.removesuffix(".xz")
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.write_bytes(lzma.decompress(data.read()) if member.name.endswith(".xz") else data.read())
    package.unlink()
    return root


class LinuxGuest:
    """A guest that can boot several times from the same disk. Call ``close`` at the end."""

    def __init__(self, image: GuestImage, directory: Path) -> None:
        """:raises NoBootImage: a tool is missing."""
        mkfs = shutil.which("mkfs.ext4", path=os.environ.get("PATH", "") + ":/sbin:/usr/sbin")
        qemu = find_qemu()
        if mkfs is None or qemu is None:
            raise NoBootImage("no mkfs.ext4 or no QEMU here (Debian: apt-get install e2fsprogs qemu-system-x86)")
        self._qemu = qemu
        self._image = image
        self._disk = directory / "guest.disk"
        self._console = directory / "guest.console"
        self._monitor: socket.socket | None = None
        self._plugs = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._port: socket.socket | None = None
        boot_image.run_tool([mkfs, "-q", "-E", "lazy_itable_init=0", str(self._disk), f"{DISK_BYTES >> 10}k"])

    def boot(self, *, systemd: bool, ports: Sequence[int] = (), wire: Wire | None = None) -> None:
        """Returns when the guest accepts commands.

        :param systemd: the guest runs this machine's systemd, and udev. Otherwise it runs nothing but the commands.
        :param ports: TCP ports of this machine's loopback that lead to the same ports of the guest.
        :param wire: takes the place of QEMU's own network, and so of ``HOST`` and ``ports``.
        """
        self.close()
        self._port, theirs = socket.socketpair()
        self._port.settimeout(ANSWER_S)
        self._monitor, their_monitor = socket.socketpair()
        program = "/lib/systemd/systemd" if systemd else "/agent"
        options = "console=ttyS0 quiet no_timer_check panic=-1 mitigations=off"
        options += " systemd.unit=multi-user.target systemd.show_status=0 systemd.journald.forward_to_console=1"
        options += f" systemd.default_timeout_start_sec=600 address={wire.address if wire else '10.0.2.15'}"
        share = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"
        command = [self._qemu, "-accel", "tcg", "-m", "768", "-nodefaults", "-display", "none", "-no-reboot"]
        command += ["-kernel", str(self._image.kernel), "-initrd", str(self._image.initrd)]
        command += ["-append", f"{options} program={program}", "-virtfs", share]
        command += ["-drive", f"file={self._disk},format=raw,if=virtio,cache=unsafe"]
        forwards = "".join(f",hostfwd=tcp:127.0.0.1:{port}-:{port}" for port in ports)
        network = f"tap,ifname={wire.tap},script=no,downscript=no" if wire else f"user,ipv6=off{forwards}"
        command += ["-nic", f"{network},model=virtio-net-pci", "-serial", "stdio"]
        command += ["-chardev", f"socket,id=monitor,fd={their_monitor.fileno()}", "-mon", "monitor"]
        command += ["-chardev", f"socket,id=agent,fd={theirs.fileno()}", "-serial", "chardev:agent"]
        with theirs, their_monitor, self._console.open("wb") as console:
            self._process = subprocess.Popen(
                [*(wire.prefix if wire else ()), *command], stdin=subprocess.DEVNULL, stdout=console, stderr=console,
                pass_fds=[theirs.fileno(), their_monitor.fileno()],
            )  # fmt: skip
        self._answer("the boot")

    def plug_disk(self, image: Path) -> None:
        """Gives the running guest a second disk, which it notices shortly afterwards. A boot begins without it."""
        self._plugs += 1
        name = f"disk{self._plugs}"
        # QEMU keeps the image of a pulled disk locked until the guest has released the slot.
        wait_until(lambda: b"plugged-" not in self._tell_qemu("info block"), "a free slot", timeout_s=ANSWER_S)
        self._tell_qemu(f"drive_add 0 if=none,id={name},file={image},format=raw,cache=unsafe")
        self._tell_qemu(f"device_add virtio-blk-pci,drive={name},id=plugged-{name}")

    def pull_disk(self) -> None:
        """Takes that disk away, whether or not it is mounted."""
        self._tell_qemu(f"device_del plugged-disk{self._plugs}")

    def _tell_qemu(self, command: str) -> bytes:
        assert self._monitor is not None, "the guest runs"
        self._monitor.sendall(f"{command}\n".encode())
        # The monitor echoes each key, and stops when that is not read.
        echo = b""
        while command.encode() not in echo or not echo.endswith(b"(qemu) "):
            if not (data := self._monitor.recv(1 << 16)):
                raise MachineFailure(f"QEMU has ended during {command}:\n{self.console()[-6000:]}")
            echo += data
        return echo

    def attempt(self, script: str) -> tuple[int, str]:
        """Runs a script with ``sh -e``, and returns its exit code and its output."""
        self._send(script)
        return self._answer(script)

    def run(self, script: str) -> str:
        """Returns the output of a script.

        :raises MachineFailure: the script failed.
        """
        code, output = self.attempt(script)
        if code:
            raise MachineFailure(f"{script}\nexit code {code}: {output}\n{self.console()[-6000:]}")
        return output

    def until(self, condition: str) -> None:
        """Waits until a command of the shell succeeds.

        :raises MachineFailure: it does not.
        """
        self.run(f"n=0; until {condition}; do n=$((n + 1)); [ $n -lt {ANSWER_S:.0f} ]; sleep 1; done")

    def power_off(self) -> None:
        """Returns when systemd has shut the guest down."""
        assert self._process is not None, "the guest runs"
        self._send("systemctl start --no-block --job-mode=replace-irreversibly poweroff.target")
        try:
            self._process.wait(ANSWER_S)
        except subprocess.TimeoutExpired:
            raise MachineFailure(f"the guest hangs at shutdown:\n{self.console()[-6000:]}") from None

    def console(self) -> str:
        """What the guest has printed since its last boot."""
        return self._console.read_text(errors="replace")

    def close(self) -> None:
        """Cuts the power. Repeating this is harmless."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        for connection in filter(None, (self._port, self._monitor)):
            connection.close()

    def _send(self, script: str) -> None:
        assert self._port is not None, "the guest runs"
        self._port.sendall(base64.b64encode(script.encode()) + b"\n")

    def _answer(self, what: str) -> tuple[int, str]:
        assert self._port is not None, "the guest runs"
        line = b""
        while not line.endswith(b"\n"):
            try:
                data = self._port.recv(1 << 16)
            except OSError:
                data = b""
            if not data:
                raise MachineFailure(f"the guest did not finish {what}:\n{self.console()[-6000:]}")
            line += data
        code, _, output = line.strip().partition(b" ")
        return int(code), base64.b64decode(output).decode(errors="replace")
