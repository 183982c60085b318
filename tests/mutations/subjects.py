"""The code that is mutated, and the tests that are nearest to it."""

DAEMON = "core/src/sheepdog/daemon"
PACKS = "plugins/store_packs/src/sheepdog_store_packs"
RAFT = "plugins/cluster_raft/src/sheepdog_cluster_raft"


def _files(directory, names, prefix=""):
    return tuple(f"{directory}/{prefix}{name}.py" for name in names.split())


BRANCHES = (f"{DAEMON}/recovery/**/*.py", f"{DAEMON}/objects/*.py", f"{PACKS}/*.py", f"{RAFT}/*.py")
"""``hunt --branches`` measures these."""
SOURCES = (
    *_files(PACKS, "commits log replay"),
    *_files(f"{DAEMON}/storage", "group_commits shards write_cache"),
    *_files(f"{DAEMON}/objects", "divergent fanout flushes primary replica"),
    *_files(f"{DAEMON}/recovery", "standby state"),
    *_files(f"{DAEMON}/recovery/records", "block_record change_record change_sources"),
    *_files(f"{DAEMON}/recovery/run", "catch_up completion returning stale_marker"),
    *_files(f"{DAEMON}/recovery/transfer", "fetch"),
    *_files(f"{DAEMON}/recovery/decide", "coverage newest validity"),
    *_files(RAFT, "journal"),
)
"""They decide on flushes, on acknowledgements, and on which replica is current."""
TESTS = (
    *_files("plugins/store_packs/tests", "interruptions log new_replicas start", "test_"),
    *_files("plugins/cluster_raft/tests", "raft_journal", "test_"),
    *_files("core/tests/daemon/storage", "power_loss shards write_cache", "test_"),
    *_files("core/tests/daemon/objects", "data_path data_path_faults discards held_writes outcomes", "test_"),
    *_files("core/tests/daemon/objects", "write_batches", "test_"),
    *_files("core/tests/daemon/recovery", "block_record recovery recovery_elsewhere returned_strips", "test_"),
    *_files("core/tests/daemon/recovery", "decisions records state steps unchecked_shards", "test_"),
    *_files("tests/simulation", "catch_up interrupted_writes rare_branches returning stale_versions", "test_"),
    *_files("tests/simulation", "vacancies write_back", "test_"),
)
