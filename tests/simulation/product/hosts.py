"""A host as ``sheep init`` or ``sheep join`` leaves it: its disks, its configuration, and a service manager."""

import logging
import signal
from dataclasses import replace

from sheepdog.daemon import process
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.sheep import Supervisor
from sheepdog.errors import SheepdogError
from sheepdog_cli.sheep.main import parse
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.siblings import siblings
from sheepdog_cli.sheep.start import StartError, prepare_paths

from .plan import DATA_DISK, TWO_DISKS, TWO_NODES, WITNESS
from .system import files
from .system.kernel import Host, Process, kernel
from .system.network import network
from .system.storage import Directory, File, FileSystem

PORT, RAFT_PORT, NBD_PORT, S3_PORT = 7000, 7100, 10809, 8000
BASE, CONFIG, SECRET = "/srv/sheepdog", "/srv/etc/sheep.toml", "/srv/etc/secret"
DISK_BYTES = 64 << 30
RESTART_S = 2.0  # as in the systemd unit


class Node(Supervisor):
    """One ``sheep`` of a host, over all its processes."""

    def __init__(self, host, index):
        self.host, self.index = host, index
        self.name = host.name + "abc"[index] * (host.layout == TWO_NODES)
        self.address = f"{host.address}:{PORT + index}"
        self.base = f"{host.data_disks[0]}/node" if index else BASE
        self.process = None
        self.status = ""
        self.failures = 0  # since it has last served
        self.errors = []  # that its last process has logged
        self.terminating = False
        self.held = 0  # so many faults keep it from starting

    def start(self):
        if self.process is None and self.host.powered and not (self.held or self.host.removed):
            self.process, self.terminating = Process(self.host, self.name), False
            self.errors = self.process.private["errors"] = []
            self.process.spawn(self._main)

    def _main(self):
        config, _ = parse(["sheep", "-f", "--config", CONFIG])
        config = replace(siblings(config)[self.index] if config.others else config, dog=())
        if name := self.host.world.plan.class_of(self.host.number):
            config = replace(config, disk_classes=(("/", name),))
        try:
            config = prepare_paths(replace(config, recovery_delay_s=self.host.world.plan.grace_s))
            StoreDirectory(config.base).lock()
            code = process.main(config, self)
        except StartError:
            code = 1
        except SheepdogError as error:
            logging.getLogger(__name__).error("%s", error)
            code = error.exit_code
        self.failures += bool(code)
        self.kill(restart=bool(code))
        self.host.world.node_exited(self, code)

    def report_status(self, text):
        self.status = text
        self.host.world.status_changed.wake_all()
        if text.startswith("serving"):
            self.failures = 0
            self.host.world.burst(3)  # a new epoch has begun

    def kill(self, *, restart=True):
        if self.process is not None:
            self.process.kill()
            self.process, self.status = None, ""
            if restart:
                kernel.after(RESTART_S, self.start)

    def terminate(self):
        """As SIGTERM."""
        if self.process is not None:
            self.terminating = True
            if (handler := self.process.handlers.get(signal.SIGTERM)) is None:
                self.kill(restart=False)
            elif callable(handler):
                self.process.spawn(handler)


class Machine(Host):
    """``disks`` has the file systems that outlast a power cut, by their mount points."""

    def __init__(self, world, number, layout):
        super().__init__(f"h{number}", f"10.0.0.{number + 1}")
        self.world, self.number, self.layout = world, number, layout
        self.disks = {"/": FileSystem(self, DISK_BYTES)}
        self.root = self.disks["/"].root
        self.removed = self.joined = False
        self._outages = self.boots = 0
        self._memory = FileSystem(self, 1 << 30, volatile=True)
        self._put("/dev/shm", self._memory.root)
        self.data_disks = [self.add_disk() for _ in range({DATA_DISK: 1, TWO_DISKS: 2, TWO_NODES: 1}.get(layout, 0))]
        self.nodes = [Node(self, index) for index in range(2 if layout == TWO_NODES else 1)]
        self.write(SECRET, "secret\n")
        self._boot()
        network.hosts[self.address] = self

    def _put(self, path, inode):
        """Durably, and unseen by the faults."""
        directory = self.root
        *parents, name = path.strip("/").split("/")
        for part in parents:
            directory = directory.entries.setdefault(part, Directory(directory.system))
        directory.entries[name], inode.links = inode, 1

    def mount(self, path, root):
        self._put(path, root)

    def write(self, path, text):
        file = File(self.root.system)
        file.size, file.pages[0] = len(text), text.encode().ljust(4096, b"\0")
        self._put(path, file)

    def add_disk(self):
        """Mounts an empty disk, and returns its path."""
        path = f"/srv/disk{len(self.disks)}"
        self.disks[path] = FileSystem(self, DISK_BYTES)
        self._put(path, self.disks[path].root)
        self.list_mounts()
        return path

    def list_mounts(self):
        mounts = [*((path, "ext4") for path, disk in self.disks.items() if disk.is_mounted), ("/dev/shm", "tmpfs")]
        self.write("/proc/self/mountinfo", "".join(f"1 1 8:1 / {at} rw - {kind} none rw\n" for at, kind in mounts))

    def configure(self, cluster):
        several = self.layout == TWO_NODES
        disks = tuple(f"{path}/node" if several else path for path in self.data_disks)
        self.settings = Settings(
            cluster, self.address, PORT, BASE, disks, nbd=f"0.0.0.0:{NBD_PORT}", processes=several,
            witness=self.layout == WITNESS,
        )  # fmt: skip
        http = f'http = "host=127.0.0.1,port={S3_PORT},s3,anonymous"\n' * self.world.plan.serves_s3
        self.write(CONFIG, self.settings.text() + f'volume-keys = "{SECRET}"\n' + http)

    def node_files(self):
        """The path and the inode of each file of the nodes."""
        found = [(at.rstrip("/") + path, inode) for at, disk in self.disks.items() for path, inode in disk.walk()]
        ours = (BASE, "/srv/disk")
        return [(path, inode) for path, inode in found if isinstance(inode, File) and path.startswith(ours)]

    def find(self, path):
        """The inode, or None. It makes no system call."""
        inode = self.root
        for name in path[1:].split("/"):
            inode = inode and inode.entries.get(name)
        return inode

    def remove(self, path):
        directory, name = files.locate(path, self)
        directory.system.name((directory, name, None))

    def start(self):
        for node in self.nodes:
            node.start()

    def _boot(self):
        self.boots += 1
        self.powered, self.booted_s = True, kernel.now - 20
        self.write("/proc/sys/kernel/random/boot_id", f"{self.name}-{self.boots}\n")
        self.list_mounts()

    def cut_power(self, survival):
        """The host stays down until ``restore_power`` has been called as often."""
        self._outages += 1
        if self.powered:
            self.powered = False
            network.forget(self)
            for node in self.nodes:
                node.kill(restart=False)
            for disk in (*self.disks.values(), self._memory):
                disk.lose_power(survival)

    def restore_power(self):
        self._outages -= 1
        if not self._outages:
            self._boot()
            self.start()
