"""Hosts that have a real node and the plugin, and call the plugin as Proxmox VE does."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from sheepdog.client.management import Client
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.network import Network

HERE = Path(__file__).resolve().parent
PERL = ("perl", "-T", f"-I{HERE.parent / 'perl'}", f"-I{HERE / 'stand_ins'}", str(HERE / "call.pl"), sys.executable)
PROGRAMS = Path(sys.executable).parent
DEADLINE_S = 300  # catches a hang
MiB = 1 << 20

# The methods differ in where they take the storage's id and configuration.
_ID_FIRST = """
    activate_storage status list_images alloc_image free_image create_base activate_volume deactivate_volume map_volume
    unmap_volume
"""


class Refused(Exception):
    """The plugin has died with this message."""


def arguments_of(method, storeid, options, arguments):
    """The arguments of a method, in the order of the plugin interface."""
    if method in _ID_FIRST.split():
        return [storeid, options, *arguments]
    if method in ("path", "volume_has_feature"):
        return [options, arguments[0], storeid, *arguments[1:]]
    return [options, storeid, *arguments]


@contextmanager
def serving(directory, command):
    """Runs a server for the calls with this directory. The command gets the socket as its last word."""
    path = directory / "sheepdog-proxmox" / "sock"
    path.parent.mkdir(exist_ok=True)

    def listens():
        assert process.poll() is None
        with socket.socket(socket.AF_UNIX) as stream:
            return stream.connect_ex(str(path)) == 0 and stream.recv(1) == b"\n"

    with subprocess.Popen([*command, path]) as process:
        try:
            wait_until(listens, "the server", timeout_s=DEADLINE_S)
            yield process
        finally:
            process.kill()


@contextmanager
def three_hosts():
    """Hosts that are set up by ``sheep init`` and ``sheep join``. Only the first has the plugin's server."""
    # The paths of pytest are too long for sockets.
    with tempfile.TemporaryDirectory() as directory, Network(3) as wires, ExitStack() as stack:
        made = [Host(wires, index, Path(directory, str(index))) for index in range(3)]
        for host in made:
            stack.callback(host.kill_sheep)
        first = made[0]
        token = first.set_up("init", "--local-access", "socket").split("sheep join ")[1].split()[0]
        for host in made[1:]:
            host.set_up("join", token)
        first.wait_healthy()
        with serving(first.directory, [*first.prefix, sys.executable, "-I", "-m", "sheepdog_proxmox.server"]):
            yield made


class Host:
    """A host in a network namespace, with the storage ``sd``."""

    def __init__(self, wires: Network, index: int, directory: Path) -> None:
        self.address = wires.host(index)
        self.directory = directory
        self.socket = directory / "nbd.sock"
        self.prefix = [*wires.command(index), "env", f"SHEEPDOG_CONFIG={directory / 'sheep.toml'}"]
        (directory / "qemu-server").mkdir(parents=True)

    def run(self, program, *words):
        """The output of a program that must succeed."""
        program = PROGRAMS / program if (PROGRAMS / program).exists() else program
        done = subprocess.run([*self.prefix, program, *words], capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def set_up(self, *words):
        return self.run("sheep", *words, "--no-service", "--disk-class", "fast", "--directory", self.directory / "data")

    def start_sheep(self):
        self.run("sheep", "--config", self.directory / "sheep.toml")

    def sheep_pid(self):
        """Of the process that has locked the directory; ``None`` if there is none."""
        with suppress(FileNotFoundError):
            inode = f":{(self.directory / 'data' / 'lock').stat().st_ino} "
            locks = Path("/proc/locks").read_text().splitlines()
            return next((int(line.split()[4]) for line in locks if inode in line), None)
        return None

    def kill_sheep(self):
        if (pid := self.sheep_pid()) is not None:
            os.kill(pid, signal.SIGKILL)
            wait_until(lambda: self.sheep_pid() is None, "the end of the sheep", timeout_s=DEADLINE_S)

    def wait_healthy(self):
        with self.cluster() as cluster:
            wait_until(lambda: cluster.health().state == "healthy", "a healthy cluster", timeout_s=DEADLINE_S)

    def cluster(self):
        return Client(f"unix:{self.directory / 'data' / 'sock'}")

    def own(self, vmid, text):
        """This host has the configuration of the guest; with ``None``, it has none."""
        path = self.directory / "qemu-server" / f"{vmid}.conf"
        path.unlink() if text is None else path.write_text(text)

    def command(self, method, *arguments, storeid="sd", environment=(), **options):
        """The command that calls a method. ``options`` are those of the storage, without ``sheepdog-``."""
        options = {f"sheepdog-{key}": value for key, value in {"socket": str(self.socket), **options}.items()}
        request = json.dumps(arguments_of(method, storeid, options, arguments))
        return [*self.prefix, *environment, *PERL, self.directory, method, request]

    def call(self, method, *arguments, **options):
        """Returns the only value that a method returns, or the list of its values.

        :raises Refused: it died.
        """
        command = self.command(method, *arguments, **options)
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
        if done.returncode:
            raise Refused(done.stderr)
        values = json.loads(done.stdout)
        return values[0] if len(values) == 1 else values

    def allocate(self, vmid, size_bytes=8 * MiB, **options):
        return self.call("alloc_image", vmid, "raw", None, size_bytes // 1024, **options)

    def qemu_io(self, volname, *commands, snapshot=None):
        """Whether qemu-io succeeds with these commands on the path of the volume."""
        words = ["-r"] if all(command.startswith("read") for command in commands) else []
        words += [word for command in commands for word in ("-c", command)]
        command = ["qemu-io", "-f", "raw", *words, self.call("path", volname, snapshot)[0]]
        return subprocess.run(command, capture_output=True, timeout=DEADLINE_S).returncode == 0

    def attached(self, volname):
        with self.cluster() as cluster:
            return set(cluster.get_volume(f"sd.{volname}").attachments.hosts)
