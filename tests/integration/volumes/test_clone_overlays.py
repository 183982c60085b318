"""Clones on more hosts than replicas: their space follows the writes, and every kind of client can use them."""

import json
import random
from contextlib import closing

import pytest
from recovery_scenes import fill, in_place, wipe
from scenes import MiB, read_all
from thrift import wait_patiently

from sheepdog.client.connection import Connection
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.client.tls import Credentials, secure
from sheepdog.client.volume import Volume
from sheepdog.model.identity import Identity, Role
from sheepdog.model.overlays import is_overlay
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from .test_thin import BLOCK, SLACK, scatter, taken

pytestmark = [pytest.mark.processes, pytest.mark.slow]

OBJECTS, OBJECT_BYTES = 8, 4 * MiB


def template(start, redundancy, **options):
    cluster = start(4, redundancy=redundancy, thin=True, **options)
    cluster.format()
    content = fill(cluster, "template", 1, size=OBJECTS * OBJECT_BYTES)
    cluster.dog("vdi", "snapshot", "-s", "base", "template")
    return cluster, content


def overlays(cluster):
    return {oid for oid, _ in cluster.census() if is_overlay(oid)}


def written_clone(cluster, name, content):
    """A guest writes a block to each object of a new clone, and the first object moves. Returns the content."""
    content, chance, before = bytearray(content), random.Random(name), len(overlays(cluster))
    cluster.dog("vdi", "clone", "-s", "base", "template", name)
    with closing(ClusterVolumes(cluster.address(), user="guest")) as volumes, closing(volumes.open(name)) as disk:
        for index in range(OBJECTS):
            at = index * OBJECT_BYTES + chance.randrange(0, OBJECT_BYTES, BLOCK)
            data = content[at : at + BLOCK] = chance.randbytes(BLOCK)
            disk.write(at, data)
    wait_until(lambda: len(overlays(cluster)) - before == OBJECTS - 1, "the first object to move")
    return bytes(content)


def test_a_clone_with_overlays(fresh_cluster, tmp_path):
    """It copies one object. dog counts, finds and checks the others, and a classic client reads and writes them.

    A cluster snapshot loads overlays as ordinary objects.
    """
    cluster, base = template(fresh_cluster, "2")
    before = taken(cluster)

    content = written_clone(cluster, "clone", base)

    assert taken(cluster) - before < 2 * OBJECT_BYTES + SLACK
    assert read_all(cluster, "clone", node=3) == content
    assert cluster.dog("vdi", "list", "-r", "clone").stdout.split()[4:6] == [b"%d" % len(content), b"0"]
    assert b"clone" in cluster.dog("vdi", "list", "-o", f"{min(overlays(cluster)):x}").stdout
    cluster.dog("vdi", "check", "--dry-run", "clone")

    def space():
        (row,) = json.loads(cluster.dog("vdi", "list", "--json", "clone").stdout)
        return row["real_bytes"] == len(content) and row["exclusive_bytes"] < OBJECT_BYTES + SLACK

    wait_patiently(space, "the space to be counted")
    content = scatter(cluster, "clone", content, 64, 1)
    assert read_all(cluster, "clone") == content
    wait_until(lambda: not overlays(cluster), "the overlays to go")

    content = written_clone(cluster, "saved", base)
    cluster.dog("vdi", "snapshot", "-s", "saved", "saved")
    cluster.dog("cluster", "snapshot", "save", "all", str(tmp_path / "farm"))
    cluster.dog("cluster", "snapshot", "load", "all", str(tmp_path / "farm"), input=b"yes\n")
    assert read_all(cluster, "saved") == content and not overlays(cluster)


@pytest.mark.parametrize("redundancy", ["2", "2:1"])
def test_a_replaced_host_shares_again(fresh_cluster, redundancy):
    """The clones share their blocks with each other even though the template is gone."""
    cluster, content = template(fresh_cluster, redundancy, driver="local")
    contents = {name: written_clone(cluster, name, content) for name in ("one", "two", "three")}
    cluster.dog("vdi", "delete", "template")
    cluster.dog("vdi", "delete", "-s", "base", "template")
    before = taken(cluster)

    cluster.kill(2)
    wipe(cluster, 2)
    cluster.wait_members()
    cluster.restart(2)
    in_place(cluster, 2)

    wait_until(lambda: taken(cluster) < before + SLACK, "the space to be as it was")
    assert all(read_all(cluster, name, node=2) == content for name, content in contents.items())


@pytest.mark.parametrize("redundancy", ["2", "2:1"])
def test_copies_of_a_sparse_template_stay_sparse(fresh_cluster, redundancy):
    """Neither a move nor a flatten allocates the holes of the objects that it copies."""
    cluster = fresh_cluster(4, redundancy=redundancy, thin=True)
    cluster.format()
    cluster.dog("vdi", "create", "template", str(OBJECTS * OBJECT_BYTES))
    content = scatter(cluster, "template", bytes(OBJECTS * OBJECT_BYTES), 32, 1)
    cluster.dog("vdi", "snapshot", "-s", "base", "template")
    before = taken(cluster)
    contents = {"written": written_clone(cluster, "written", content), "unwritten": content}
    cluster.dog("vdi", "clone", "-s", "base", "template", "unwritten")

    for name in contents:
        cluster.dog("vdi", "flatten", name)

    assert taken(cluster) - before < OBJECT_BYTES // 2
    assert all(read_all(cluster, name) == content for name, content in contents.items())


def test_a_client_certificate(fresh_cluster):
    """The client uses the overlays that its volume has inherited, and no others."""
    cluster, template_content = template(fresh_cluster, "2", transport="tls")
    written_clone(cluster, "other", template_content)
    foreign = min(overlays(cluster))
    contents = {b"own": written_clone(cluster, "own", template_content)}
    contents[b"heir"] = written_clone(cluster, "parent", template_content)
    cluster.dog("vdi", "snapshot", "-s", "base", "parent")
    cluster.dog("vdi", "clone", "-s", "base", "parent", "heir")
    path, authority = cluster.base / "guest.pem", Authority.read(str(cluster.base / "authority.pem"))
    path.write_text(authority.issue(Identity(Role.CLIENT, "guest", frozenset(contents))))

    with Connection(cluster.address(), connect=secure(Credentials(str(path)))) as client:
        for name, content in contents.items():
            opened = Volume.open(client.request, name)
            opened.write(len(content) - 1, b"!")
            assert opened.read(0, len(content)) == content[:-1] + b"!"
        assert client.request(Op.READ_OBJ, oid=foreign, data_length=8).result == Result.NOT_PERMITTED
