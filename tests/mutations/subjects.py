"""The code that is mutated, and the tests that are nearest to it."""

from .probes import files_of

DAEMON = "core/src/sheepdog/daemon"
PACKS = "plugins/store_packs/src/sheepdog_store_packs"
RAFT = "plugins/cluster_raft/src/sheepdog_cluster_raft"


def _files(directory, names, prefix=""):
    return tuple(f"{directory}/{prefix}{name}.py" for name in names.split())


BRANCHES = (f"{DAEMON}/repair/recovery/**/*.py", f"{DAEMON}/data/objects/*.py", f"{PACKS}/**/*.py", f"{RAFT}/*.py")
"""``hunt --branches`` measures these."""
SOURCES = files_of((
    *BRANCHES, f"{DAEMON}/repair/disks/*.py", f"{DAEMON}/repair/scrub/*.py", f"{DAEMON}/identity.py",
    f"{DAEMON}/edges/opening.py", f"{DAEMON}/vdi_table.py",
    *(f"{DAEMON}/control/{name}/*.py" for name in ("catalog", "cluster", "metadata")),
    *(f"{DAEMON}/data/{name}/*.py" for name in ("storage", "volume_io")),
    *_files(f"{DAEMON}/data/requests", "client connection fencing peers retries"),
    "core/src/sheepdog/model/findings.py",
))  # fmt: skip
"""All code that guards data. They are whole directories, so that a new file is among them."""
TESTS = files_of((
    "core/tests/daemon/**/test_*.py", "plugins/store_packs/tests/test_*.py", "plugins/cluster_raft/tests/test_*.py",
    *_files("tests/simulation", "catch_up interrupted_writes rare_branches returning stale_versions", "test_"),
    *_files("tests/simulation", "vacancies write_back fencing late_changes total_outage", "test_"),
    *_files("tests/simulation", "clones deletion interrupted_volumes spent_ids", "test_"),
))  # fmt: skip
