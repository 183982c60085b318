"""No name, tag or description can steer a terminal or forge a line, in any table or message of dog."""

import re

import pytest

from sheepdog.client import orders
from sheepdog.client.management import Client
from sheepdog.model.identity import Role

pytestmark = [pytest.mark.processes]

MiB = 1 << 20
EVIL = 'x\x1b[2J\r\x9b\u202e"\nforged'
EVERYDAY = [("vdi", "list"), ("vdi", "list", "-r"), ("cluster", "jobs"), ("vdi", "delete", EVIL), ("vdi", "graph")]


def commands(place):
    return [
        *EVERYDAY, ("vdi", "tree"), ("vdi", "list", "--json"), ("vdi", "list", "--space"), ("vm", "list"),
        ("vdi", "attachments"), ("vdi", "limit"), ("vdi", "limit", EVIL), ("vdi", "schedule", "list"),
        ("vdi", "trash", "list"), ("vdi", "lock", "list"), ("vdi", "check", EVIL), ("vdi", "check", "-e", EVIL),
        ("vdi", "create", EVIL, "1M"), ("vdi", "cache", EVIL), ("vdi", "label", EVIL), ("vdi", "flatten", EVIL),
        ("vdi", "object", "dump-inode", EVIL), ("vdi", "object", "location", EVIL),
        ("vdi", "attach", EVIL, "192.0.2.1"),
        ("vdi", "detach", EVIL, "192.0.2.1"), ("vdi", "rollback", "-f", "-s", EVIL, EVIL), ("token", "list"),
        ("cluster", "jobs", "-r"), ("cluster", "check"), ("backup", "run", place, EVIL), ("backup", "list", place),
        ("backup", "list", "-r", place), ("backup", "check", place), ("backup", "restore", place, EVIL),
        ("backup", "forget", "--keep-last", "1", place), ("cluster", "health", "--backup-age", "1s"),
        ("cluster", "snapshot", "save", EVIL, f"{place}-all"), ("cluster", "snapshot", "list", f"{place}-all"),
        ("cluster", "snapshot", "show", EVIL, f"{place}-all"), ("vdi", "trash", "restore", f"gone{EVIL}"),
        ("vdi", "rename", f"gone{EVIL}", f"new{EVIL}"), ("vdi", "delete", f"new{EVIL}"),
        ("vdi", "trash", "purge", "-f", f"new{EVIL}"),
    ]  # fmt: skip


@pytest.mark.parametrize("every", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["everyday", "all"])
def test_output_of_dog(fresh_cluster, tmp_path, every):
    """The control characters are spelled out on stdout and stderr, in a pipe too, and the log has no forged line."""
    cluster = fresh_cluster(1)
    cluster.format("-c", "1")
    with Client(cluster.address(), certificate=cluster.certificate(Role.ADMINISTRATOR)) as api:
        api.set_trash_retention(3600)
        api.delete_volume(api.create_volume(f"gone{EVIL}", MiB))
        api.take_snapshot(api.create_volume(EVIL, MiB), EVIL)
        api.set_limits(EVIL, iops=1000)
        api.schedule_snapshots(f"{EVIL}*", every="year")
        api.create_token("tenant", prefix=EVIL)
        with api.open_volume(EVIL, user=EVIL), cluster.connect(timeout_s=120) as connection:
            orders.order(connection.request, "job", id="1", what=EVIL, who=EVIL, unit=EVIL, total=2, seconds=600)
            said = {
                words: (done := cluster.dog(*words, check=False)).stdout.decode() + done.stderr.decode()
                for words in (commands(str(tmp_path / "place")) if every else EVERYDAY)
            }

    said["log",] = cluster.sheep[0].log_since(0).decode()
    assert all("[2J" in said[words] for words in EVERYDAY)
    assert {words: text for words, text in said.items() if re.search("[\x1b\r\x9b\u202e]|\nforged", text)} == {}
    assert '\\"' in said["vdi", "graph"]
    assert not [words for words, text in said.items() if "Usage:" in text]
