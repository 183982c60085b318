"""Copies of volumes in a second cluster: what arrives, what people see of it, and what remains when a cluster dies."""

import json
import signal
import subprocess
import sys
from contextlib import closing
from functools import partial

import pytest
from scenes import MiB, out, pattern, read, read_all, refused, write

from sheepdog.client.orders import change_settings
from sheepdog.client.states import VolumeStates
from sheepdog.errors import RequestError
from sheepdog.model.settings import INCOMPLETE, Change
from sheepdog.testing.processes.cluster import wait_until
from sheepdog_mirror.mirrors import Mirror, copies, promote

from .test_backups import make, vdis

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# This dog stops when the map of the copy names the first objects of the new state, so it cannot finish too early.
STOPPING_DOG = """
import os, signal
from sheepdog.client.filling import Filling
from sheepdog_cli.dog import main

def flush_and_stop(filling, flush=Filling.flush):
    flush(filling)
    os.kill(os.getpid(), signal.SIGSTOP)

Filling.flush = flush_and_stop
main()
"""


@pytest.fixture
def sites(fresh_cluster):
    """Two clusters."""
    clusters = [fresh_cluster(count, redundancy="2") for count in (3, 2)]
    for cluster in clusters:
        cluster.format()
    return clusters


def mirror(here, there, *names):
    """What was sent."""
    return json.loads(out(here, "vdi", "mirror", "run", *names, "--to", there.address(), "--json"))


def test_a_second_site(sites):
    """Mirrors follow the changes, cannot be opened until they are promoted, and can be reversed."""
    here, there = sites
    make(here, "a", "32M", (1, 0, 8 * MiB), (2, 20 * MiB, MiB))
    make(here, "b", "8M", (3, 0, MiB))
    out(here, "vdi", "label", "a", "team=web")
    out(there, "vdi", "create", "mine", "4M")
    out(here, "vdi", "create", "mine", "4M")
    assert "mine is an ordinary volume, and was not replaced" in refused(
        here, 3, "vdi", "mirror", "run", "mine", "--to", there.address()
    )
    first = mirror(here, there, "a", "b")
    assert 10 * MiB <= first["sent"] <= 17 * MiB
    write(here, "a", 4 * MiB, pattern(4, 4096))
    write(here, "b", 0, bytes(MiB))
    out(here, "vdi", "resize", "b", "16M")
    assert mirror(here, there, "a", "b")["sent"] == MiB + 4096

    # What others fill is no copy.
    for name, text in ((b"x", 'is being made of x.qcow2\n["x.qcow2", "", 1.0]'), (b"y", "is being restored")):
        with there.connect() as connection:
            change_settings(connection.request, [Change(INCOMPLETE, name, text)])
    snapshots = [vdi["vid"] for cluster in sites for vdi in vdis(cluster, snapshot=True)]
    assert mirror(here, there, "a", "b")["sent"] == 0
    assert [vdi["vid"] for cluster in sites for vdi in vdis(cluster, snapshot=True)] == snapshots

    why = refused(there, 1, "vdi", "read", "a")
    assert "a is a copy of a volume in another cluster; it opens for nobody until 'dog vdi mirror promote' ends" in why
    assert "is a copy of" in refused(there, 1, "vdi", "snapshot", "-s", "x", "a", "b")
    (a, b) = json.loads(out(there, "vdi", "mirror", "list", "--json"))
    assert (a["name"], a["arriving"], 0 <= a["lag"] < 60) == ("a", False, True)
    assert read_all(there, "a", tag=a["snapshot"]) == read_all(here, "a")
    assert b["size"] == 16 * MiB
    out(there, "vdi", "clone", "-s", a["snapshot"], "a", "trial")
    assert read_all(there, "trial") == read_all(here, "a")

    out(there, "vdi", "mirror", "promote", "a")
    assert read_all(there, "a") == read_all(here, "a")
    assert vdis(there, name="a", snapshot=False)[0]["labels"] == {"team": "web"}
    write(there, "a", 0, pattern(9, MiB))
    why = refused(here, 3, "vdi", "mirror", "run", "a", "--to", there.address())
    assert "--replace to make it a mirror again" in why
    write(here, "a", 12 * MiB, pattern(8, MiB))  # this write is to be discarded
    sent = json.loads(out(there, "vdi", "mirror", "run", "a", "--to", here.address(), "--replace", "--json"))["sent"]
    assert sent == MiB
    out(here, "vdi", "mirror", "promote", "a")
    assert read_all(here, "a") == read_all(there, "a")


def test_a_state_that_is_out_of_reach(sites, monkeypatch):
    """A promotion does not fall back to an older state, nor does a run take the base of its changes for deleted."""
    here, there = sites
    make(here, "a", "4M", (1, 0, MiB))
    mirror(here, there, "a")
    listed = VolumeStates.listed

    def without_snapshots(states):
        return [state for state in listed(states)[0] if not state.snapshot], ["a"]

    with closing(VolumeStates(here.address())) as source, closing(VolumeStates(there.address())) as target:
        monkeypatch.setattr(target, "listed", partial(without_snapshots, target))
        with pytest.raises(RequestError, match="cannot be read at present"):
            promote(target, "a")

        monkeypatch.undo()
        monkeypatch.setattr(source, "listed", partial(without_snapshots, source))
        with pytest.raises(RequestError, match="cannot be read at present"):
            Mirror(source, target).run(["a"])

    assert mirror(here, there, "a")["sent"] == 0


def test_interruptions(sites):
    """A sheep dies and a run is killed midway. A partial state never becomes the mirror's, and the next run resumes.

    When the first cluster is gone, the second has its volumes in their last state.
    """
    here, there = sites
    out(here, "vdi", "create", "-z", "20", "v", "64M")
    write(here, "v", 0, pattern(1, 16 * MiB))
    mirror(here, there, "v")
    write(here, "v", 0, pattern(2, 48 * MiB))
    states = VolumeStates(there.address())
    words = ("vdi", "mirror", "run", "v", "--to", there.address(), "-a", here.address())
    run = subprocess.Popen([sys.executable, "-c", STOPPING_DOG, *words], stdin=subprocess.DEVNULL)
    try:
        wait_until(lambda: any(copy.arriving for copy in copies(states)) or run.poll() is not None, "a new state")
        here.kill(0)
        wait_until(lambda: states.state(states.vid_of("v")).own or run.poll() is not None, "a part", timeout_s=120)
    finally:
        run.kill()
    assert run.wait() == -signal.SIGKILL
    (copy,) = json.loads(out(there, "vdi", "mirror", "list", "--json"))
    assert copy["arriving"]
    assert read(there, "v", 0, 16 * MiB, tag=copy["snapshot"]) == pattern(1, 16 * MiB)

    write(here, "v", 0, pattern(3, MiB // 4), node=1)
    sent = mirror(here, there, "v")["sent"]
    assert sent < 45 * MiB
    there.kill(1)
    content = read_all(here, "v", node=1)
    for index in (1, 2):
        here.kill(index)
    out(there, "vdi", "mirror", "promote", "v")
    assert read_all(there, "v") == content
    write(there, "v", 0, pattern(4, MiB))
    states.close()
