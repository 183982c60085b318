"""The .deb, the RPM and the image are built with the commands of docs/packaging.md, and used on a fresh Debian."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.faults.upgrades import unpack_release

from sheepdog import __version__
from sheepdog.testing.processes.services import missing_service

from .debian_host import Host, booted, run

pytestmark = [pytest.mark.processes, pytest.mark.system_packages, pytest.mark.timeout(1800)]

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
TOOLS = {"rpmbuild": "rpm", "mmdebstrap": "mmdebstrap", "systemd-nspawn": "systemd-container"}
AUTHORITIES = "import ssl; print(ssl.create_default_context().cert_store_stats()['x509_ca'])"
INIT = "sheep init --yes --address 127.0.0.1 --copies 1 --local-access socket"
WRITE = "head -c 5M /dev/urandom >/root/written; dog vdi create data 5M; dog vdi write data </root/written"
READ = "timeout 60 dog vdi read data | cmp - /root/written"
MAIN_PID = "systemctl show --property MainPID --value sheepdog"
STORED = "find /etc/sheepdog /var/lib/sheepdog -type f -printf '%p %u %m ' -exec sha256sum {} ';' | sort"
# The container has no nbd module, so only the unit of a mapping is written, by the code that 'dog vdi map' uses.
MAP_UNIT = """/usr/lib/sheepdog/bin/python - <<'END'
from types import SimpleNamespace as Record
from sheepdog_map.launchers import Systemd
from sheepdog_map.records import Records

mapping = Record(name="data", persistent=True, backend="data", endpoint=Record(service="sheepdog.service"))
Systemd(Records(), run=lambda command: "").start(mapping)
END"""
# The commands that install, upgrade and remove. Debian's rpm does not know what dpkg has installed.
MANAGERS = {
    "deb": (
        "apt-get install -y /packages/sheepdog_*-1_*.deb",
        "apt-get install -y /packages/sheepdog_*-2_*.deb",
        "apt-get purge -y sheepdog",
    ),
    "rpm": (
        "rpm --install --nodeps /packages/sheepdog-*-1.*.rpm",
        "rpm --upgrade --nodeps /packages/sheepdog-*-2.*.rpm",
        "rpm --erase sheepdog",
    ),
}


@pytest.fixture(scope="module")
def built() -> Iterator[Path]:
    """A directory with two revisions of the packages in ``dist``, and a Debian root in ``debian``."""
    for program, package in TOOLS.items():
        if not shutil.which(program):
            missing_service(f"{program} is not installed (package {package})")
    if os.geteuid() != 0:
        missing_service("containers need root")
    with tempfile.TemporaryDirectory(prefix="packages-") as directory, ThreadPoolExecutor() as threads:
        place = Path(directory)
        place.chmod(0o755)  # apt downloads as a user of its own
        wanted = "--include=systemd-sysv,python3.11,ca-certificates,rpm,perl"
        debian = threads.submit(run, PACKAGING / "debian-root", place / "debian", wanted)
        run(PACKAGING / "stage", place / "staged")
        for revision in "12":
            run(PACKAGING / "make-packages", "--staged", place / "staged", "--revision", revision, place / "dist")
        debian.result()
        yield place


def check_contents(host: Host) -> None:
    """Both programs, every plugin, the C code, the manual pages and the completion are there, and nothing runs."""
    assert __version__ in host.run("sheep --version")
    plugins = [line.split() for line in host.run("dog plugin list").splitlines()[1:]]
    assert {words[-1] for words in plugins} == {"ok"}
    assert {words[1] for words in plugins} >= {"raft", "etcd", "ec", "tls", "nbd", "nvme", "rest", "web", "backup"}
    assert {words[1] for words in plugins} >= {"vdi.map", "vdi.mirror"}
    host.run("/usr/lib/sheepdog/bin/python -c 'import sheepdog.toolkit.block_sums, sheepdog.encryption._xts'")
    assert int(host.run(f'/usr/lib/sheepdog/bin/python -c "{AUTHORITIES}"')) > 50  # those of the host
    assert host.run("/usr/lib/sheepdog/bin/python -c 'import site; print(site.ENABLE_USER_SITE)'") == "False"
    assert host.run("zcat /usr/share/man/man8/{dog,sheep}.8.gz | grep -c '^.TH'") == "2"
    complete = "COMP_WORDS=(dog clus); COMP_CWORD=1; _dog_completion dog; echo $COMPREPLY"
    assert host.run(f". /usr/share/bash-completion/completions/dog; {complete}") == "cluster"
    assert host.run("systemd-analyze verify --man=no sheepdog.service") == ""
    assert host.run(f"systemctl start sheepdog; {MAIN_PID}") == "0"  # there is no configuration yet


@pytest.mark.parametrize("kind", MANAGERS)
def test_life_of_a_host(built: Path, kind: str) -> None:
    """A volume survives an upgrade, a reboot, a purge and a new installation."""
    install, upgrade, purge = MANAGERS[kind]
    root = built / kind
    run("cp", "-a", built / "debian", root)
    with booted(root, built / "dist") as host:
        host.run(install)
        check_contents(host)
        host.run(INIT)
        host.run(WRITE)
        before = host.run(MAIN_PID)
        assert host.run(f"stat -c %U /proc/{before}/") == "sheepdog"

        assert host.run(upgrade).count("Restarting sheepdog.service") == 1
        host.wait_for(f"[ $({MAIN_PID}) != {before} ]; systemctl is-active sheepdog")
        host.wait_for(READ)

    with booted(root, built / "dist") as host:
        host.wait_for(READ)

        host.run(MAP_UNIT)
        refused = host.attempt(purge)
        assert refused.returncode != 0 and "dog vdi unmap" in refused.stdout
        host.run(f"{READ}; rm /etc/systemd/system/sheepdog-map@data.service")

        host.run(purge)
        assert host.run(MAIN_PID) == "0"
        assert host.attempt("systemctl is-enabled sheepdog").stdout == "disabled\n"
        assert host.run("find /usr -iname '*sheep*' -o -name 'dog*'") == ""
        stored = host.run(STORED)
        assert "/etc/sheepdog/secret sheepdog 600" in stored

        assert "systemctl enable --now sheepdog" in host.run(install)
        assert host.run(STORED) == stored
        host.run("systemctl enable --now sheepdog")
        host.wait_for(READ)


def test_upgrade_from_a_package_with_the_python_of_debian(built: Path) -> None:
    """The package of release 1.4 is replaced while its node runs. Afterwards the host needs no other Python."""
    root, source = built / "released", unpack_release("1.4.0", built / "source")
    run(source / "packaging" / "make-packages", "--only", "deb", built / "dist" / "released")
    run("cp", "-a", built / "debian", root)
    with booted(root, built / "dist") as host:
        host.run(f"apt-get install -y /packages/released/sheepdog_*.deb; {INIT}; {WRITE}")
        before = host.run(MAIN_PID)

        assert host.run(MANAGERS["deb"][0]).count("Restarting sheepdog.service") == 1
        host.wait_for(f"[ $({MAIN_PID}) != {before} ]; systemctl is-active sheepdog")
        host.wait_for(READ)
        assert __version__ in host.run("dog cluster versions")

        host.run("apt-get purge -y 'python3.11*' 'libpython3.11*'; systemctl restart sheepdog")
        host.wait_for(READ)
        assert host.run("find /usr/lib/sheepdog -name 'python3.11*'") == ""


def test_rest_backups_and_a_new_address(built: Path) -> None:
    """The service starts with REST, can use what root has made for it, and follows ``sheep readdress``."""
    root = built / "service"
    run("cp", "-a", built / "debian", root)
    with booted(root, built / "dist") as host:
        host.run(MANAGERS["deb"][0])
        host.run(f"{INIT}; {WRITE}")
        host.run("dog cluster certificate node /etc/sheepdog/rest.pem --host localhost")
        host.run("echo 'rest = \"127.0.0.1:7080,tls-cert=/etc/sheepdog/rest.pem\"' >>/etc/sheepdog/sheep.toml")
        host.run("mkdir /mnt/backups; dog backup run /mnt/backups")
        host.run("dog cluster schedule offsite 'backup run /mnt/backups' --every 10s")

        assert "The cluster runs, with this host at 127.0.0.2." in host.run("sheep readdress 127.0.0.2")

        host.run(f"{READ}; dog cluster health; : </dev/tcp/127.0.0.2/7080")
        host.wait_for("[ $(dog backup list /mnt/backups data -r | wc -l) -gt 1 ]")
        assert host.run("find /mnt/backups /var/lib/sheepdog /etc/sheepdog/*.pem ! -user sheepdog") == ""


def test_proxmox_package(built: Path) -> None:
    """Installed with the main package, the plugin needs no option to allocate a volume. It has Proxmox VE reload."""
    root = built / "proxmox"
    run("cp", "-a", built / "debian", root)
    stand_in = root / "root" / "stand-in"
    shutil.copytree(PACKAGING.parent / "integrations/proxmox/tests/stand_ins", stand_in / "usr/share/perl5")
    (stand_in / "DEBIAN").mkdir()
    fields = "Package: libpve-storage-perl", "Version: 9.0", "Architecture: all", "Maintainer: -", "Description: -", ""
    (stand_in / "DEBIAN/control").write_text("\n".join(fields))
    (stand_in / "DEBIAN/triggers").write_text("interest-noawait pve-api-updates\n")
    (stand_in / "DEBIAN/postinst").write_text('#!/bin/sh\n[ "$1" != triggered ] || touch /root/reloaded\n')
    (stand_in / "DEBIAN/postinst").chmod(0o755)
    plugin = "PVE::Storage::Custom::SheepdogPlugin"
    calls = f'{plugin}->activate_storage("sd", {{}}); print {plugin}->alloc_image("sd", {{}}, 100, "raw", "", 1024)'
    with booted(root, built / "dist") as host:
        host.run("dpkg-deb --build /root/stand-in && dpkg --install /root/stand-in.deb")
        host.run("apt-get install -y /packages/sheepdog*-1_*.deb; [ -e /root/reloaded ]")
        host.run(INIT)

        assert host.run(f"perl -T -M{plugin} -e '{calls}'") == "vm-100-disk-0"
        host.run("apt-get purge -y sheepdog-proxmox")
        assert "sd.vm-100-disk-0" in host.run("dog vdi list")


def test_image(built: Path) -> None:
    """In a container of the image, ``sheep init`` makes a node, and the image's own command serves its data later."""
    if not shutil.which("buildah"):
        missing_service("buildah is not installed (package buildah)")
    (package,) = (built / "dist").glob("sheepdog_*-1_*.deb")
    archive = built / "image.tar"
    run(PACKAGING / "make-image", package, archive)
    buildah = ("buildah", "--root", built / "store", "--runroot", built / "run", "--storage-driver", "vfs")
    run(*buildah, "from", "--name", "node", f"oci-archive:{archive}")
    config = json.loads(run(*buildah, "inspect", "node"))["OCIv1"]["config"]
    volumes = []
    for number, path in enumerate(config["Volumes"]):
        (built / f"volume{number}").mkdir()
        volumes.append(f"--volume={built}/volume{number}:{path}")
        run(*buildah, "config", f"--volume={path}-", "node")  # or buildah may mount its own directory instead

    def inside(script: str) -> str:
        """The new pid namespace ends every process with the script."""
        alone = ("unshare", "--net", "--pid", "--kill-child", "--mount-proc")
        loopback = ("sh", "-c", 'ip link set lo up && "$@"', "sh")
        return run(*alone, *loopback, *buildah, "run", "--isolation=chroot", *volumes, "node", "bash", "-ec", script)

    inside("type mkfs.ext4 e2fsck resize2fs mkfs.xfs xfs_repair xfs_growfs")
    inside("type mount umount blkid blkdiscard blockdev losetup modprobe")
    inside("sheepdog-csi --help && /usr/lib/sheepdog/bin/python -c 'import sheepdog_csi.server'")
    inside(f"{INIT}; {WRITE}")
    command = " ".join([*config["Entrypoint"], *config["Cmd"]])
    inside(f"{command} & until {READ}; do kill -0 $!; sleep 1; done; kill $!; wait $!")
