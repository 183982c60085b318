"""The older snapshot and the changed ranges give the newer one, whether Python, dog, libnbd or QEMU lists them."""

import itertools
import json
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import astuple
from functools import partial

import pytest
from scenes import KiB, MiB, out, pattern, refused
from thrift import dog_with_cheap_keys

from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient
from sheepdog.errors import InvalidParameters, TagNotFound, VdiNotFound
from sheepdog.model.identity import Identity, Role
from sheepdog.model.snapshot_diff import ChangedRange
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service
from sheepdog.toolkit.pki.authority import Authority

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PAGE = 4 * KiB
BITMAP = "qemu:dirty-bitmap:"


def start(start_cluster, directory, count, **options):
    """A cluster with objects of 1 MiB, whose nodes have the passphrase of all encrypted volumes."""
    for program, package in (("nbdinfo", "libnbd-bin"), ("qemu-img", "qemu-utils")):
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install {package})")
    (directory / "key").write_text("correct horse\n")
    cluster = start_cluster(count, nbd=True, options=("--volume-keys", str(directory / "key")), **options)
    cluster.format("-z", "20")
    cluster.encrypted = ("--encrypted", "--passphrase-file", str(directory / "key"))
    return cluster


@pytest.fixture(scope="module")
def single(start_cluster, tmp_path_factory):
    return start(start_cluster, tmp_path_factory.mktemp("single"), 1, thin=True)


@pytest.fixture(scope="module")
def thin(start_cluster, tmp_path_factory):
    return start(start_cluster, tmp_path_factory.mktemp("thin"), 4, gateways=1, thin=True)


@pytest.fixture(scope="module")
def classic(start_cluster, tmp_path_factory):
    return start(start_cluster, tmp_path_factory.mktemp("classic"), 2, setup="classic", thin=False)


@contextmanager
def export(cluster, name):
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go(name)
        yield client


def content(cluster, name):
    with export(cluster, name) as client:
        return client.read(0, client.size_bytes)


def run(*words, check=True):
    done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    assert not check or done.returncode == 0, done.stderr
    return done


def joined(ranges):
    found = []
    for offset, length in ranges:
        if found and sum(found[-1]) == offset:
            found[-1] = (found[-1][0], found[-1][1] + length)
        else:
            found.append((offset, length))
    return found


def by_python(cluster, name, base, snapshot):
    with cluster.connect(timeout_s=60) as connection:
        return [astuple(one) for one in Client(connection.request).changed_blocks((name, snapshot), (name, base))]


def by_nbdinfo(cluster, name, base, snapshot):
    uri = cluster.live[-1].nbd_uri(f"{name}@{snapshot}")
    extents = json.loads(run("nbdinfo", f"--map={BITMAP}{base}", "--json", uri).stdout)
    return joined((one["offset"], one["length"]) for one in extents if one["type"] & 1)


def by_qemu(cluster, name, base, snapshot):
    """QEMU reads the bitmap in place of base:allocation, and so shows dirty ranges as holes."""
    server = f"driver=nbd,server.type=inet,server.host=127.0.0.1,server.port={cluster.sheep[0].nbd_port}"
    options = f"{server},export={name}@{snapshot},x-dirty-bitmap={BITMAP}{base}"
    extents = json.loads(run("qemu-img", "map", "--output=json", "--image-opts", options).stdout)
    return joined((one["start"], one["length"]) for one in extents if not one["data"])


def check_pairs(cluster, name, tags):
    """For each ordered pair of the snapshots, every tool's ranges turn the first into the second."""
    contents = {tag: content(cluster, f"{name}@{tag}") for tag in tags}
    for base, snapshot in itertools.permutations(tags, 2):
        old, new = contents[base], contents[snapshot]
        changes = by_python(cluster, name, base, snapshot)
        assert all(not any(new[at : at + length]) for at, length, zero in changes if zero)
        listed = [one[:2] for one in changes]
        for ranges in (listed, by_nbdinfo(cluster, name, base, snapshot), by_qemu(cluster, name, base, snapshot)):
            rebuilt = bytearray(old[: len(new)].ljust(len(new), b"\xee"))
            for offset, length in ranges:
                rebuilt[offset : offset + length] = new[offset : offset + length]
            same = rebuilt == new  # pytest would compare megabytes for its report
            assert same, (base, snapshot, ranges)


def create(cluster, *words):
    run_dog = partial(dog_with_cheap_keys, cluster) if "--encrypted" in words else cluster.dog
    run_dog("vdi", "create", *words)


def snap(cluster, name, tag):
    cluster.dog("vdi", "snapshot", "-s", tag, name)


@pytest.fixture(scope="module")
def alice(single):
    """Between its snapshots, a page was written, an object was discarded, and a hole got a page."""
    single.dog("vdi", "create", "alice", "5M")
    with export(single, "alice") as client:
        client.write(0, pattern(1, 3 * MiB))
        snap(single, "alice", "monday")
        client.write(2 * PAGE + 7, b"x")
        client.trim(MiB, MiB)
        client.write(4 * MiB + PAGE, pattern(2, PAGE))
        snap(single, "alice", "tuesday")
    return [ChangedRange(2 * PAGE, PAGE), ChangedRange(MiB, MiB, zero=True), ChangedRange(4 * MiB + PAGE, PAGE)]


def test_all_tools_agree(single, alice):
    """A thin cluster names exactly the changed blocks, and lists the bitmaps of a snapshot."""
    assert by_python(single, "alice", "monday", 2) == alice
    assert by_nbdinfo(single, "alice", "monday", "tuesday") == [one[:2] for one in alice]
    assert by_qemu(single, "alice", 1, "tuesday") == [one[:2] for one in alice]
    assert json.loads(out(single, "vdi", "diff", "-F", "monday", "-s", "2", "alice", "--json")) == {
        "name": "alice", "from": "monday", "snapshot": 2, "size": 5 * MiB, "from_size": 5 * MiB,
        "changed": MiB + 2 * PAGE, "ranges": [one._asdict() for one in alice],
    }  # fmt: skip
    listing = json.loads(run("nbdinfo", "--list", "--json", single.sheep[0].nbd_uri("")).stdout)["exports"]
    assert {one["export-name"]: one["contexts"] for one in listing if one["export-name"].startswith("alice")} == {
        "alice": ["base:allocation"],
        "alice@monday": ["base:allocation"],
        "alice@tuesday": ["base:allocation", f"{BITMAP}monday"],
    }


def test_dog_prints_ranges_and_errors(single, alice):
    """The command has a table and a raw form, and every mistake names its cause."""
    words = ("vdi", "diff", "alice", "-F", "monday")
    assert out(single, *words, "-s", "tuesday", "-r") == "8192 4096 data\n1048576 1048576 zero\n4198400 4096 data\n"
    table = out(single, *words, "-s", "tuesday").splitlines()
    assert (table[0].split(), len(table)) == (["Offset", "Length", "Content"], 5)
    assert table[-1] == "1.0 MB of 5.0 MB changed"
    assert out(single, *words, "-s", "monday", "-r") == ""
    assert "-s for the newer one" in refused(single, 64, *words)
    assert "snapshot tag: friday" in refused(single, 1, *words, "-s", "friday")
    assert "snapshot id: 3" in refused(single, 1, *words, "-s", "3")  # the working volume
    with pytest.raises(VdiNotFound):
        by_python(single, "nobody", 1, 2)
    with pytest.raises(InvalidParameters):
        by_python(single, "alice", "monday", "")
    for name, bitmap in (("alice@tuesday", "friday"), ("alice@tuesday", "3"), ("alice", "monday")):
        assert run("nbdinfo", f"--map={BITMAP}{bitmap}", single.sheep[0].nbd_uri(name), check=False).returncode


@pytest.mark.parametrize(
    ("kind", "redundancy", "encrypted"),
    [
        ("thin", "2", False),
        ("thin", "2:1", False),
        ("thin", "2:1", True),
        ("classic", "2", False),
        ("classic", "2", True),
    ],
)
def test_no_change_is_missed(request, kind, redundancy, encrypted):
    """Writes, discards, zeroes, growth, a deleted snapshot in between, and a rollback to a smaller size."""
    cluster = request.getfixturevalue(kind)
    name = f"v{redundancy.replace(':', '')}{encrypted}"
    size = 4 * MiB + 5 * PAGE
    create(cluster, "-c", redundancy, name, str(size), *(cluster.encrypted if encrypted else ()))
    with export(cluster, name) as client:
        client.write(0, pattern(1, 3 * MiB))
        client.write(size - PAGE, pattern(2, PAGE))
        snap(cluster, name, "a")
        client.write(MiB - 3, b"across")
        client.write(3 * MiB + 9 * PAGE, pattern(3, 100))
        snap(cluster, name, "between")
        client.write(0, b"first")
        client.trim(40 * PAGE, 16 * PAGE)
        client.write_zeroes(MiB + 100 * PAGE + 1, 3 * PAGE)
        client.trim(2 * MiB, MiB)
        snap(cluster, name, "b")
    cluster.dog("vdi", "delete", "-s", "between", name)
    cluster.dog("vdi", "resize", name, "7M")
    with export(cluster, name) as client:
        client.write(size - 1, b"old end")
        client.write(7 * MiB - 1, b"!")
        client.write(2 * MiB + PAGE, pattern(4, PAGE))  # into the object that was freed
        client.write_zeroes(0, MiB, no_hole=True)
    snap(cluster, name, "c")
    cluster.dog("vdi", "rollback", "-f", "-s", "a", name)
    with export(cluster, name) as client:
        client.write(7 * PAGE, pattern(5, PAGE))
    snap(cluster, name, "d")

    check_pairs(cluster, name, "abcd")
    unit = PAGE if kind == "thin" else MiB
    wanted = [(7 * PAGE // unit * unit, unit)]
    assert [one[:2] for one in by_python(cluster, name, "a", "d")] == wanted
    assert by_nbdinfo(cluster, name, "a", "d") == wanted


@pytest.mark.parametrize("other", ["same", "larger-objects", "encrypted"])
def test_a_name_that_is_used_again(single, other):
    """Snapshots outlive their volume, so two of one name can have nothing in common, not even their layout."""
    options = {"same": (), "larger-objects": ("-z", "22"), "encrypted": single.encrypted}[other]
    for tag, offset, more in (("old", 0, ()), ("new", 5 * MiB, options)):
        create(single, other, "8M", *more)
        with export(single, other) as client:
            client.write(offset, pattern(offset, MiB + PAGE))
        snap(single, other, tag)
        single.dog("vdi", "delete", other)

    check_pairs(single, other, ("old", "new"))


def test_a_deletion_during_the_comparison(single):
    """A snapshot that disappears gives an error, not a list that may be too short."""
    single.dog("vdi", "create", "going", "1M")
    with export(single, "going") as client:
        for tag in ("a", "b"):
            client.write(0, tag.encode())
            snap(single, "going", tag)

    with single.connect(timeout_s=60) as connection:

        def call(opcode, **fields):
            if b"changes" in fields["body"]:
                single.dog("vdi", "delete", "-s", "a", "going")
            return connection.request(opcode, **fields)

        with pytest.raises(TagNotFound, match="there is no snapshot"):
            Client(call).changed_blocks(("going", "b"), ("going", "a"))


def test_an_open_bitmap_uses_its_base(single):
    """The base cannot be deleted under a backup tool, except by force; the tool then gets errors."""
    single.dog("vdi", "create", "held", "1M")
    for tag in ("a", "b"):
        snap(single, "held", tag)
    server = f"driver=nbd,server.type=inet,server.host=127.0.0.1,server.port={single.sheep[0].nbd_port}"
    command = ["qemu-io", "-r", "--image-opts", f"{server},export=held@b,x-dirty-bitmap={BITMAP}a"]

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as tool:
        wait_until(lambda: "opened held@b" in single.sheep[0].log_tail(), "the tool to connect")
        assert "in use by" in refused(single, 1, "vdi", "delete", "-s", "a", "held")
        single.dog("vdi", "delete", "-f", "-s", "a", "held")
        said, _ = tool.communicate(b"map\n", timeout=120)

    assert b"Failed to get allocation status" in said
    wait_until(lambda: not single.dog("vdi", "delete", "-s", "b", "held", check=False).returncode, "its release")


def test_a_certificate_for_one_volume(fresh_cluster, tmp_path):
    """A client reads the bitmaps of its own volume, and learns nothing of others, not even of its clone's parent."""

    def prepare(cluster):
        node = cluster.certificate(Role.NODE)
        cluster.options += ("--nbd", f"unix:{tmp_path}/nbd,tls-cert={node},tls-key={node},tls-ca={node}")

    cluster = fresh_cluster(1, setup="init", thin=True, prepare=prepare)
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "golden", "2M")
    for tag in ("v1", "v2"):
        snap(cluster, "golden", tag)
    cluster.dog("vdi", "clone", "-s", "v2", "golden", "web")
    for tag in ("s1", "s2"):
        cluster.dog("vdi", "write", "web", "1M", "2", input=tag.encode())
        snap(cluster, "web", tag)
    pem = tmp_path / "web.pem"
    pem.write_text(
        Authority.read(str(cluster.base / "authority.pem")).issue(Identity(Role.CLIENT, "c", frozenset({b"web"})))
    )
    cluster.dog("cluster", "certificate", "split", str(pem), str(tmp_path / "pki"))

    def nbdinfo(name, *words):
        uri = f"nbds+unix:///{name}?socket={tmp_path}/nbd&tls-certificates={tmp_path}/pki&tls-verify-peer=false"
        return run("nbdinfo", "--json", *words, uri, check=False)

    extents = json.loads(nbdinfo("web@s2", f"--map={BITMAP}s1").stdout)
    assert [(one["offset"], one["length"]) for one in extents if one["type"]] == [(MiB, PAGE)]
    assert json.loads(nbdinfo("web@s2").stdout)["exports"][0]["contexts"] == ["base:allocation", f"{BITMAP}s1"]
    for name, bitmap in (("golden@v2", "v1"), ("web@s2", "v1"), ("web@s2", "golden@v1"), ("golden@v2+reconnect", "v1")):
        assert nbdinfo(name, f"--map={BITMAP}{bitmap}").returncode


def test_a_lost_node(fresh_cluster, tmp_path):
    """The lists cover the changes right after a node has died, and after recovery."""
    cluster = start(fresh_cluster, tmp_path, 4, thin=True, redundancy="2:1")
    cluster.dog("vdi", "create", "v", "8M")
    with export(cluster, "v") as client:
        client.write(0, pattern(1, 8 * MiB))
        snap(cluster, "v", "a")
        for index in range(8):
            client.write(index * (MiB + PAGE), pattern(index, PAGE))
        snap(cluster, "v", "b")

    cluster.kill(2)
    found = by_nbdinfo(cluster, "v", "a", "b")
    cluster.wait_recovered()

    assert all(any(0 <= index * (MiB + PAGE) - at <= length - PAGE for at, length in found) for index in range(8))
    check_pairs(cluster, "v", "ab")
