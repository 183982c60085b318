"""A guest with a real kernel that maps volumes. dog and the mapper run in it, and the sheep on this machine."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.linux_guest import HOST, LinuxGuest, build_guest_image

from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.services import missing_service

DOG = f"{sys.executable} -m sheepdog_cli.dog"


class Host(LinuxGuest):
    """The guest as a host that maps volumes through the third sheep of a cluster."""

    def map(self, cluster: SheepCluster, *words: str) -> dict:
        sheep = cluster.sheep[2]
        place = f"-a {HOST} -p {sheep.port} --nbd {HOST}:{sheep.nbd_port}"
        return json.loads(self.run(f"{DOG} vdi map --json {place} {' '.join(words)}"))

    def status(self, name: str) -> dict:
        """The mapper's report. Reading it is much faster than running dog in the guest."""
        return json.loads(self.run(f"cat /run/sheepdog-map/{name}.status"))

    def wait_state(self, name: str, state: str) -> None:
        self.until(f"""grep -q '"state": "{state}"' /run/sheepdog-map/{name}.status""")


def make_host(directory: Path, program: str, package: str) -> Host:
    """A guest that has not booted yet, and that needs this program of this machine."""
    if shutil.which(program) is None:
        missing_service(f"no {program} here (Debian: apt-get install {package})")
    # The guest is slow to compile, so this machine writes the byte code.
    modules = [f"sheepdog_map.{name}" for name in ("process", "messages", "commands")]
    modules += ["sheepdog_cli.dog", "sheepdog.client.states", "sheepdog.plugins", "sheepdog.api"]
    subprocess.run([sys.executable, "-E", "-c", f"import {', '.join(modules)}"], check=True)
    (directory / "image").mkdir()
    try:
        return Host(build_guest_image(directory / "image"), directory)
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
