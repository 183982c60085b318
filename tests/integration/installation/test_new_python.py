"""An installation of 1.4 on Python 3.11 moves to this release and this Python, as docs/upgrade.md describes."""

import shutil
import sys
from pathlib import Path

import pytest
from installing import copy_checkout, run
from tests.faults.hosts import empty_hosts
from tests.faults.upgrades import guests, unpack_release, upgrade_stopped
from tests.guides import blocks

from sheepdog import __version__
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.installs, pytest.mark.timeout(1200)]

OLD_PYTHON = Path("/usr/bin/python3.11")
NEW_PYTHON = Path(sys.base_prefix, "bin", "python{}.{}".format(*sys.version_info))


def test_new_python(tmp_path):
    """The cluster has its data afterwards. A unit may name the interpreter by any old name."""
    if not OLD_PYTHON.exists():
        missing_service(f"no {OLD_PYTHON} here (Debian 12: apt-get install python3-venv)")
    venv = tmp_path / "sheepdog"
    programs = venv / "bin"
    run(OLD_PYTHON, "-m", "venv", venv, cwd=tmp_path)
    # Release 1.4 has upper bounds that exclude the lock.
    run("env", "-u", "PIP_CONSTRAINT", programs / "pip", "install", ".", cwd=unpack_release("1.4.0", tmp_path / "old"))
    names = list(programs.glob("python*"))
    (block,) = blocks("upgrade.md", "### To 1.5")
    steps = block.text.replace("/opt/sheepdog", str(venv)).replace("python3.14", NEW_PYTHON.name)

    with empty_hosts(3, tmp_path) as hosts:
        hosts.programs = dict.fromkeys(hosts.all, programs)
        hosts.set_up("3")
        hosts.must(0, "dog", "vdi", "create", "copies", "16M")
        hosts.must(0, "dog", "vdi", "create", "-c", "2:1", "coded", "16M")
        with guests(hosts, {0: "copies", 1: "coded"}):
            run("sh", "-ec", f'PATH="{NEW_PYTHON.parent}:$PATH"\n{steps}', cwd=copy_checkout(tmp_path / "new"))
        images = [hosts.image(0, name) for name in ("copies", "coded")]
        upgrade_stopped(hosts, hosts.all, programs)
        shutil.rmtree(venv / "lib" / OLD_PYTHON.name)
        assert [hosts.image(0, name) for name in ("copies", "coded")] == images
        hosts.must(0, "dog", "cluster", "check", "--dry-run")

    ask = "import sys, sheepdog_map, sheepdog; print(sheepdog.__version__, sys.version_info.minor)"
    assert {run(name, "-c", ask, cwd=tmp_path) for name in names} == {f"{__version__} {sys.version_info.minor}\n"}
