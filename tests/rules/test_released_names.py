"""Programs written against a release find what they import in every later one."""

import importlib
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

LINES = [
    line.partition(": ")
    for line in (Path(__file__).parent / "released_names.txt").read_text(encoding="utf-8").splitlines()
    if not line.startswith("#")
]


def test_released_names_are_there():
    """Each public name of ``sheepdog.api``, ``sheepdog.client`` and ``sheepdog.testing`` can be imported."""
    missing = [
        f"{module}.{name}"
        for module, _, names in LINES
        for name in names.split()
        if not hasattr(importlib.import_module(module), name)
    ]

    assert len(LINES) > 20
    assert missing == []


# The modules of 1.1.0 that are in a subpackage now, or have become one.
MOVED = {
    "sheepdog.testing": """
        boot_image cluster cluster_kit cluster_worker corosync frontend_kit history memory_cluster memory_hypervolumes
        memory_orders memory_remote_volumes memory_store memory_transport memory_volumes network observer_kit
        redundancy_kit remote_volumes_kit server service_kit services sheep_process simulation simulation_client
        simulation_workload store_disk_checks store_exchange_checks store_incoming_checks store_kit store_tools
        transport_kit virtual_machine
    """,
    "sheepdog.toolkit": """
        authority credentials file_ranges filestore filestore_digest filestore_disk filestore_incoming filestore_io
        filestore_names filestore_open filestore_spares filestore_stale filestore_written grouplog groupsession
        splicing streams tcp tls
    """,
}


@pytest.mark.parametrize("package", MOVED)
def test_old_paths_give_the_same_modules(package):
    """An old path names the module at its new path, not a second copy with classes of its own."""
    for name in MOVED[package].split():
        module = importlib.import_module(f"{package}.{name}")

        assert module is sys.modules[module.__spec__.name], name
        assert module is getattr(sys.modules[package], name), name
        assert Path(module.__file__).parent.parent == Path(sys.modules[package].__file__).parent, name


def test_old_path_runs_as_a_program():
    """``python -m`` runs the worker of the cluster kit by its old path. It needs arguments, and fails alike on both."""
    old, new = (
        subprocess.run([sys.executable, "-m", f"sheepdog.testing.{name}"], input="", capture_output=True, text=True)
        for name in ("cluster_worker", "kits.cluster_worker")
    )

    assert "kits/cluster_worker.py" in old.stderr
    assert (old.returncode, old.stderr.splitlines()[-1]) == (new.returncode, new.stderr.splitlines()[-1])


MAPPING = "host kernel launchers mapper messages netlink process records source usage"
IN_PLUGINS = {f"client.mapping.{name}": f"sheepdog_map.{name}" for name in MAPPING.split()} | {
    "client.mapping": "sheepdog_map",
    "client.mirror_copies": "sheepdog_mirror.promotion",
    "client.mirror_notes": "sheepdog_mirror.notes",
    "client.mirror_transfer": "sheepdog_mirror.transfer",
    "client.mirrors": "sheepdog_mirror.mirrors",
    "testing.fakes.nbd_kernel": "sheepdog_map.testing",
}


def test_old_paths_lead_into_plugins():
    """The modules of 1.2 that have left core are the very modules of the plugins."""
    for old, new in IN_PLUGINS.items():
        assert importlib.import_module(f"sheepdog.{old}") is importlib.import_module(new), old


def test_units_of_mappings_still_start():
    """The systemd units of persistent mappings name the mapper by its path in 1.2."""
    command = [sys.executable, "-P", "-m", "sheepdog.client.mapping.process", "--help"]

    assert "Keeps a mapped volume connected" in subprocess.run(command, capture_output=True, text=True).stdout


IMPORT_EACH = """
import sys
for name in sys.argv[1:]:
    package, _, module = name.rpartition(".")
    for statement in (f"import {name}", f"from {package} import {module}"):
        try:
            exec(statement)
        except ImportError as error:
            print(error)
"""


def test_old_paths_name_the_missing_plugin(checkout):
    """With core alone, each form of import says what to install. Without ``site``, Python finds no other package."""
    places = os.pathsep.join([str(checkout / "core/src"), sysconfig.get_path("purelib")])
    command = [sys.executable, "-S", "-c", IMPORT_EACH, *(f"sheepdog.{old}" for old in IN_PLUGINS)]

    done = subprocess.run(command, env={"PYTHONPATH": places}, capture_output=True, text=True, check=True)

    packages = [new.partition(".")[0].replace("_", "-") for new in IN_PLUGINS.values() for _ in range(2)]
    assert [line.partition("; try: pip install ")[2] for line in done.stdout.splitlines()] == packages
