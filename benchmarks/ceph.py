"""Ceph RBD for comparison: one monitor, one manager, and a BlueStore OSD on each host.

It needs Debian's ceph-mon, ceph-mgr, ceph-osd and ceph-common. The manager starts without optional modules, so
telemetry is off, and the hosts have no route to the outside.
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from sheepdog.testing.processes.network import Network

from .fio import Cluster
from .programs import BenchmarkError, kill_host, run, wait_for
from .rows import GiB, MiB

PROGRAMS = ("ceph", "rbd", "monmaptool", "ceph-mon", "ceph-mgr", "ceph-osd")
CONFIG = """\
[global]
fsid = {fsid}
mon_initial_members = a
mon_host = {monitor}
public_network = {host}/24
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
run_dir = {directory}/run
crash_dir = {directory}/run
log_file = {directory}/run/$name.log
mon_cluster_log_file = {directory}/run/cluster.log
mon_data = {directory}/mon.a
mgr_data = {directory}/mgr.x
osd_data = {directory}/osd.$id
mgr_initial_modules =
mon_data_avail_warn = 5
osd_pool_default_size = 3
osd_pool_default_pg_autoscale_mode = off
osd_crush_chooseleaf_type = 0
osd_memory_target = 1073741824
bluestore_block_size = {disk_bytes}

[client]
log_file =
admin_socket =
rbd_cache = false
"""


def check_installed() -> None:
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        raise BenchmarkError(f"{missing[0]} is not installed; try: apt install ceph-mon ceph-mgr ceph-osd ceph-common")


class Ceph(Cluster):
    """A pool with three replicas and room for a volume of ``volume_bytes``.

    The block files of the OSDs lie in ``directory``. All other files lie in ``system``, if that is given.
    """

    def __init__(self, network: Network, directory: Path, volume_bytes: int, system: Path | None = None) -> None:
        super().__init__(network, directory)
        disks, directory = directory, system or directory
        self._config, self.log = directory / "ceph.conf", directory / "run/cluster.log"
        fsid, host, disk_bytes = uuid.uuid4(), network.host(0), volume_bytes + 3 * GiB
        monitor = f"[v2:{host}:3300/0]"
        self._config.write_text(
            CONFIG.format(fsid=fsid, monitor=monitor, host=host, directory=directory, disk_bytes=disk_bytes)
        )
        for name in ("mon.a", "mgr.x", "run"):
            (directory / name).mkdir()
        self._tool("monmaptool", "--create", "--addv", "a", monitor, "--fsid", fsid, directory / "monmap")
        self._tool("ceph-mon", "--mkfs", "-i", "a", "--monmap", directory / "monmap")
        self._start(0, "ceph-mon", "a")
        self._start(0, "ceph-mgr", "x")
        for index in range(network.count):
            osd_uuid, disk = uuid.uuid4(), disks / f"block{index}"
            (directory / f"osd.{index}").mkdir()
            (directory / f"osd.{index}" / "block").symlink_to(disk)
            # Written once, so that Ceph does not pay for the file system's allocation.
            run("dd", "if=/dev/zero", f"of={disk}", "bs=4M", f"count={disk_bytes // (4 * MiB)}", "oflag=direct")
            self._tool("ceph", "osd", "new", osd_uuid, index)
            self._tool("ceph-osd", "-i", index, "--mkfs", "--osd-uuid", osd_uuid)
            self._start(index, "ceph-osd", str(index))
        self._tool("ceph", "osd", "pool", "create", "rbd", 32, 32, "replicated")
        self._tool("rbd", "pool", "init", "rbd")

    def add_coded_pool(self) -> list[str]:
        """Makes a 2:1 pool with Ceph's default stripe unit of 4 KiB. Returns the options of a volume that uses it."""
        self._tool("ceph", "osd", "erasure-code-profile", "set", "coded", "k=2", "m=1", "crush-failure-domain=osd")
        self._tool("ceph", "osd", "pool", "create", "coded", 32, 32, "erasure", "coded")
        self._tool("ceph", "osd", "pool", "set", "coded", "allow_ec_overwrites", "true")
        return ["--data-pool", "coded"]

    def _tool(self, program: str, *words: object) -> str:
        return run(*self.network.command(0), program, "-c", self._config, *words)

    def _start(self, host: int, program: str, name: str) -> None:
        command = [*self.network.command(host), program, "-c", str(self._config), "-i", name]
        # The daemon forks, and would keep a pipe open.
        if subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False).returncode:
            raise BenchmarkError(f"{program} did not start")

    def restart(self, index: int) -> None:
        """Starts the OSD of a host again."""
        self._start(index, "ceph-osd", str(index))

    def stop(self) -> None:
        for index in reversed(range(self.network.count)):  # an OSD tells the monitor that it ends
            kill_host(self.network, index, signal.SIGTERM)

    def start(self) -> None:
        def clean() -> bool:
            time.sleep(1)
            status = json.loads(self._tool("ceph", "pg", "stat", "--format", "json"))
            states = status.get("pg_summary", status)["num_pg_by_state"]
            return [state["name"] for state in states] == ["active+clean"]

        self._start(0, "ceph-mon", "a")
        self._start(0, "ceph-mgr", "x")
        for index in range(self.network.count):
            self._start(index, "ceph-osd", str(index))
        wait_for(clean, "Ceph did not become clean")

    def client(self) -> list[str]:
        return [*super().client(), "env", f"CEPH_CONF={self._config}"]  # fio's rbd engine has no option for it

    def fio_options(self, volume: str) -> list[str]:
        return ["--ioengine=rbd", "--pool=rbd", f"--rbdname={volume}", "--clientname=admin"]

    def create(self, volume: str, size_bytes: int, options: Sequence[object] = ()) -> None:
        self._tool("rbd", "create", f"rbd/{volume}", "--size", size_bytes // MiB, *options)

    def clone(self, volume: str, tag: str, name: str) -> None:
        self._tool("rbd", "clone", "--rbd-default-clone-format", 2, f"rbd/{volume}@{tag}", f"rbd/{name}")

    def delete(self, volume: str) -> None:
        self._tool("rbd", "rm", "--no-progress", f"rbd/{volume}")

    def take_snapshot(self, volume: str, tag: str) -> None:
        self._tool("rbd", "snap", "create", "--no-progress", f"rbd/{volume}@{tag}")

    def delete_snapshot(self, volume: str, tag: str) -> None:
        self._tool("rbd", "snap", "rm", "--no-progress", f"rbd/{volume}@{tag}")
