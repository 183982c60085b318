"""Hosts on which the commands of the guides run as they are written, typed by root on a terminal.

Host N has the address 10.0.0.N and the blank disks /dev/sdb and /dev/sdc. It is a container with a real systemd, whose
root is a temporary directory, with this machine's /usr and Python mounted read-only. So ``sheep init`` makes its users,
its unit and its fstab there, and the node runs as ``sheepdog`` in the sandbox of that unit. All hosts share /mnt and
the working directory, which saves copying files between them.
"""

import json
import os
import pty
import random
import re
import select
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import termios
import time
from contextlib import contextmanager
from pathlib import Path

import containers
import loop_disk
from tests.guides import DOCS, blocks

from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

WAIT_S = 300
DISK_BYTES = 4 << 30
IMAGE = random.Random(1).randbytes(5 << 20)
HEALTHY = "until dog cluster health; do sleep 1; done"
PLACES = {"the first host": [1], "each other host": [2], "the second cluster": [7]}
ANSWERS = {b"capital letters": b"YES\n", b"yes": b"yes\n", b"assphrase": b"a passphrase\n"}  # by a word of the prompt
WORK = "/home/operator"
ENVIRONMENT = {"PATH": "/opt/sheepdog/bin:/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8", "TERM": "xterm"}
SHARED = ("alternatives", "ld.so.cache", "mke2fs.conf", "ssl/openssl.cnf", "ssl/certs/ca-certificates.crt")  # of /etc
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/bash\nlibvirt-qemu:x:64055:64055::/:/bin/false\n",
    "etc/group": "root:x:0:\nlibvirt-qemu:x:64055:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/fstab": "",
}
PROGRAM = "#!/opt/sheepdog/bin/python\nfrom sheepdog_cli.{} import main\nmain()\n"
# QEMU opens its disks as libvirt's user, and quits.
QEMU = """#!/bin/sh
echo quit | setpriv --reuid libvirt-qemu --regid libvirt-qemu --init-groups /usr/bin/qemu-system-x86_64 "$@" \
    -S -nodefaults -display none -monitor stdio
"""
# u::rwx, g::rwx and o::rwx as the default ACL, so that root and the service share their bytecode whatever their umask
OPEN_TO_ALL = struct.pack("<I" + "HHi" * 3, 2, 0x01, 7, -1, 0x04, 7, -1, 0x20, 7, -1)


@contextmanager
def bare_hosts(base):
    """Seven hosts, each of which boots at its first command."""
    if reason := network.why_not() or loop_disk.why_not() or containers.why_not():
        missing_service(reason)
    if not shutil.which("qemu-system-x86_64"):
        missing_service("no qemu-system-x86_64 here (Debian: apt-get install qemu-system-x86)")
    with network.Network(7) as wires:
        hosts = Hosts(wires, base)
        try:
            yield hosts
        finally:
            hosts.close()


class Hosts:
    def __init__(self, wires, base):
        self.wires, self.base = wires, base
        self.options = {}  # by host: options of sheep init and sheep join, in place of the page's disks
        self.values = {}  # what the operator types for a placeholder of the page
        self.running = [1, 2, 3]
        self.cast = {}  # the host that plays the part of another one on the page
        self.release = None  # the environment of an earlier release, which new hosts get in place of the checkout
        self._booted, self._disks, self._pulled = {}, {}, set()
        for name in ("mnt", "work"):
            (base / name).mkdir()
        (base.parent / "bytecode").mkdir(exist_ok=True)  # for all tests of a run, because the checkout is read-only
        os.setxattr(base.parent / "bytecode", "system.posix_acl_default", OPEN_TO_ALL)
        (base.parent / "bytecode").chmod(0o777)
        (base / "work/debian.qcow2").write_bytes(IMAGE)

    # ---- the machines

    def path(self, host, name):
        """Where the test finds a file of the host."""
        return Path(f"/proc/{self._boot(host)}/root{name}")

    def _boot(self, host):
        """The id of the host's process 1."""
        if host not in self._booted:
            root = self.base / str(host)
            if is_new := not root.exists():
                _install(root, host)
                _choose_release(root, self.release)
            paths = {Path(path).resolve() for path in ("/usr", DOCS.parent, sys.base_prefix, *_python_path())}
            paths |= {self.release.parent} if self.release else set()
            loops = {name: self._disk(host, name) for name in ("sdb", "sdc") if (host, name) not in self._pulled}
            shared = {"/mnt": self.base / "mnt", WORK: self.base / "work", "/var/cache": self.base.parent / "bytecode"}
            self._booted[host] = containers.Container(
                root,
                network.NAMESPACES / self.wires.namespace(host - 1),
                read_only=[path for path in sorted(paths) if not paths & set(path.parents)],
                shared=shared | {loop: loop for loop in loops.values()},
            )
            self.run(host, "; ".join(f"ln -s {loop} /dev/{name}" for name, loop in loops.items()))
            if is_new:
                self.renumber(host, f"10.0.0.{host}")
        return self._booted[host].pid

    def _disk(self, host, name):
        if (host, name) not in self._disks:
            image = self.base / f"{host}.{name}"
            with image.open("wb") as file:
                file.truncate(DISK_BYTES)
            self._disks[host, name] = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
        return self._disks[host, name]

    def _switch_off(self, host):
        self._booted.pop(host).cut_power()

    def reboot(self, host, without=()):
        """An orderly shutdown and a boot. The operator takes the named disks out meanwhile."""
        self._booted.pop(host).shut_down()
        self._pulled |= {(host, name) for name in without}
        self._boot(host)

    def upgrade_stopped(self):
        """Follows the upgrade guide for a release before 1.5."""
        before = {"/opt/sheepdog/bin/pip": lambda: [self.upgrade(host) for host in self.running]}
        self.follow(blocks("upgrade.md", "## From an older release")[0], before=before)

    def upgrade(self, host):
        """Does what ``pip install .`` in the checkout would."""
        _choose_release(self.base / str(host), None)

    def break_disk(self, host, directory):
        """Every access to the file system that is mounted there fails with EIO."""
        self.run(host, f"mountpoint {directory}")  # or this machine's own would fail
        loop_disk.shut_down(self.path(host, directory))

    def grow_disk(self, host, name, size):
        """The device has that size, as after ``lvextend``."""
        os.truncate(self.base / f"{host}.{name}", size)
        subprocess.run(["losetup", "--set-capacity", self._disks[host, name]], check=True)

    def reinstall(self, host):
        """The host has a new system with Sheepdog installed, and its former disks."""
        self._switch_off(host)
        shutil.rmtree(self.base / str(host))

    def close(self):
        for host in list(self._booted):
            self._switch_off(host)
        for loop in self._disks.values():
            subprocess.run(["losetup", "--detach", loop], check=True)

    def renumber(self, host, address):
        self.run(host, f"ip address flush dev wire && ip address add {address}/15 dev wire")

    def stop(self, *hosts, by=signal.SIGKILL):
        """The nodes of these hosts have ended. With signal 0, they have done so by themselves."""
        for host in hosts:
            if by == signal.SIGKILL:
                self.run(host, "systemctl kill --signal=KILL sheepdog")
            self.run(
                host, "systemctl stop sheepdog" if by else "while systemctl is-active sheepdog; do sleep 0.2; done"
            )

    def swap(self, host, name):
        """The directory is empty and belongs to root, like a new file system."""
        self.run(host, f"rm -r {name} && mkdir {name}")

    # ---- commands

    def _command(self, host, line):
        """Variables and the working directory last from one line to the next, as in a shell."""
        script = f'cd {WORK}; . /run/shell 2>/dev/null; cd "$PWD"; trap "export -p >/run/shell" EXIT; set -a\n{line}'
        enter = ["nsenter", f"--target={self._boot(host)}", "--mount", "--net", "--pid", "--uts"]
        return enter, ["bash", "-o", "pipefail", "-c", script]

    def run(self, host, line, check=True):
        """Runs a command of the test itself, with pipes."""
        enter, shell = self._command(host, line)
        done = subprocess.run(
            enter + shell, env=ENVIRONMENT, input=b"yes\n", capture_output=True, timeout=WAIT_S, check=False
        )
        assert not (check and done.returncode), f"host {host}: {line}\n{(done.stdout + done.stderr).decode()}"
        return done

    def type(self, host, line, expected=0):
        """Types a command of a page, repeats it if it asks for that, and returns what the terminal shows."""
        for placeholder, value in self.values.items():
            line = line.replace(placeholder, value)
        if host in self.options and re.match("sheep (join|init(?! --show-token))", line):
            line = f"{re.sub(r' --disk [/a-z]+', '', line)} {self.options[host]}"
        line = line.replace("sleep 5", "sleep 1").replace("curl ", "curl --fail-with-body ")
        enter, shell = self._command(host, line)
        deadline = time.monotonic() + WAIT_S
        while True:
            start = time.monotonic()
            code, shown = _on_terminal([*enter, "setsid", "--ctty", "env", "--default-signal", *shell], deadline)
            print(f"host {host}, {time.monotonic() - start:.1f} s: {line}\n{shown[-1500:]}")
            if not (code and "try again" in shown and time.monotonic() < deadline):
                break
        assert code == expected, f"host {host}: {line}\n{shown[-3000:]}"
        if tokens := re.findall(r"sheep1_\S+", shown):
            self.values["sheep1_…"] = tokens[0]
        return shown

    def follow(self, *some, anywhere=1, before=None, exits=None):
        """Runs blocks of a page, and returns what the terminal shows. A comment ``# on HOST`` says where.

        :param before: by the start of a command, what the page tells the operator to do first: a command or a function.
        :param exits: by the start of a command, its exit code if the page says that it fails.
        """
        before, shown = dict(before or {}), ""
        for block in some:
            if block.is_toml:
                self.configure(anywhere, block.text)
                continue
            chosen = [anywhere]
            for line in block.lines():
                cast = re.sub(r"(?<=10\.0\.0\.)\d+", lambda found: str(self.cast.get(int(found[0]), found[0])), line)
                command, _, comment = f"  {cast}".partition("  # ")
                command, places = command.strip(), self._places(comment, anywhere)
                for start in [start for start in before if line.startswith(start)]:
                    step = before.pop(start)
                    step() if callable(step) else self.run(anywhere, step)
                if not command:
                    chosen = places or chosen
                elif block.runs(line):
                    expected = next((code for start, code in (exits or {}).items() if line.startswith(start)), 0)
                    shown += "".join(self.type(host, command, expected) for host in places or chosen)
        assert not before, "the page does not have these commands"
        return shown

    def _places(self, comment, anywhere):
        if numbered := re.match(r"on 10\.0\.0\.(\d)", comment):
            return [int(numbered[1])]
        places = PLACES | {"any host": [anywhere], "each host": self.running}
        return next((hosts for name, hosts in places.items() if comment.startswith(f"on {name}")), None)

    def configure(self, host, lines):
        """Adds lines to ``sheep.toml``, in place of those with the same keys."""
        file = self.path(host, "/etc/sheepdog/sheep.toml")
        keys = "|".join(re.findall(r"^([\w-]+) =", lines, re.MULTILINE))
        file.write_text(re.sub(rf"(?m)^({keys}) = (\[[^\]]*\]|.*)\n", "", file.read_text()) + lines)

    # ---- steps that many tests share

    def start_tutorial(self):
        """Hosts 1 to 3 have the tutorial's cluster, with the volume web01 and its snapshot monday."""
        self.follow(*blocks("getting-started.md", "## Create the cluster"))
        self.follow(*blocks("getting-started.md", "## Start a virtual machine"))

    def start_alone(self, host, options=""):
        """A cluster of that host."""
        self.type(host, f"sheep init --local-access socket --copies 1 {options}")

    def join(self, host):
        self.type(host, "sheep join --disk /dev/sdb sheep1_…")
        self.run(host, HEALTHY)
        self.running = [*self.running, host]

    def wait_health(self, text, host=1):
        wait_until(
            lambda: text in self.run(host, "sleep 2; dog cluster health", check=False).stdout.decode(),
            text,
            timeout_s=WAIT_S,
        )

    def json(self, host, line):
        return json.loads(self.run(host, f"{line} --json").stdout)

    def has_image(self, host, volume="web01"):
        return self.run(host, f"dog vdi read {volume} 0 {len(IMAGE)}").stdout == IMAGE

    def is_whole(self, host):
        """The cluster becomes healthy, has the volume, and misses no node."""
        self.run(host, HEALTHY)
        states = self.json(host, "dog node states")
        return self.has_image(host) and all(node["present"] != node["removed"] for node in states)


def _python_path():
    """Where this interpreter finds Sheepdog and its libraries."""
    tests = DOCS.parent / "tests"
    paths = [Path(path).resolve() for path in sys.path if os.path.isdir(path)]
    return [path for path in paths if tests not in (path, *path.parents) and path != DOCS.parent]


def _choose_release(root, release):
    (site,) = root.glob("opt/sheepdog/lib/*/site-packages")
    lines = _python_path()
    if release is not None:
        lines = [f"import site; site.addsitedir({str(path)!r})" for path in release.glob("lib/*/site-packages")]
    (site / "checkout.pth").write_text("".join(f"{line}\n" for line in lines))


def _install(root, host):
    """Writes a system that has the programs in /opt/sheepdog."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", root / "opt/sheepdog"], umask=0o022, check=True)
    (site,) = root.glob("opt/sheepdog/lib/*/site-packages")
    (site / "bytecode.pth").write_text("import sys; sys.pycache_prefix = '/var/cache'\n")
    programs = {name: PROGRAM.format(name) for name in ("sheep", "dog")} | {"qemu-system-x86_64": QEMU}
    for name, text in programs.items():
        (root / "opt/sheepdog/bin" / name).write_text(text)
        (root / "opt/sheepdog/bin" / name).chmod(0o755)
    (root / "etc/ssl/certs").mkdir(parents=True)
    for name, text in (FILES | {"etc/hostname": f"host{host}\n"}).items():
        (root / name).write_text(text)
    for name in filter(lambda name: os.path.exists(f"/etc/{name}"), SHARED):
        subprocess.run(["cp", "-aH", f"/etc/{name}", root / "etc" / name], check=True)
    containers.install(root)


def _on_terminal(command, deadline):
    """The exit code and the output. The operator accepts defaults, confirms, and leaves a live screen with Ctrl-C."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (50, 200))
    process = subprocess.Popen(command, env=ENVIRONMENT, stdin=theirs, stdout=theirs, stderr=theirs)
    is_live = re.search(r"^dog (top|.* -w)$", command[-1], re.MULTILINE)
    shown, answered = b"", 0
    try:
        while (readable := select.select([ours], [], [], 0.05)[0]) or process.poll() is None:
            assert time.monotonic() < deadline, f"{shlex.join(command)}\n{shown[-3000:].decode(errors='replace')}"
            last = shown[answered:].rpartition(b"\n")[2]
            if readable:
                shown += os.read(ours, 65536)
            elif is_live and b"\n" in shown and not answered:
                answered = len(shown)
                os.write(ours, b"\x03")
            elif last.endswith((b": ", b"? ", b"] ")):
                answered = len(shown)
                os.write(ours, next((answer for word, answer in ANSWERS.items() if word in last), b"\n"))
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)
    return 0 if is_live and process.returncode == 130 else process.returncode, shown.decode(errors="replace")
