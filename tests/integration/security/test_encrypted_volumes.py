"""Encrypted volumes on real sheep, judged by QEMU's tools, fio and cryptsetup."""

import json
import random
import shutil
import subprocess
from contextlib import suppress
from functools import partial

import pytest
from tests.guides import blocks
from thrift import dog_with_cheap_keys

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20
HEADER = 4 * MiB
PATTERN = b"nobody may read this"
PROGRAMS = {"qemu-img": "qemu-utils", "fio": "fio", "cryptsetup": "cryptsetup-bin"}


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    """Where the sheep look for passphrases; all volumes of the tests but ``locked`` have this one."""
    directory = tmp_path_factory.mktemp("keys")
    for name in ("vm", "copy", "family", "child", "disk"):
        (directory / name).write_text("correct horse\n")
    return directory


@pytest.fixture(scope="module")
def cluster(start_cluster, keys):
    for program, package in PROGRAMS.items():
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: {package})")
    cluster = start_cluster(2, nbd=True, options=("--volume-keys", str(keys)))
    cluster.format()
    return cluster


@pytest.fixture
def secret(keys):
    return "--passphrase-file", str(keys / "vm")


def run(*words, **options):
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


def export(cluster, name, node=0):
    return f"nbd://127.0.0.1:{cluster.sheep[node].nbd_port}/{name}"


def opens(image, passphrase):
    """Whether cryptsetup takes the passphrase."""
    words = ["cryptsetup", "open", "--test-passphrase", "--key-file=-", str(image)]
    return subprocess.run(words, input=passphrase.encode(), capture_output=True, check=False).returncode == 0


def decrypt(image, header):
    """The image holds in place what cryptsetup makes of it."""
    run(
        "cryptsetup", "reencrypt", "--decrypt", "--force-offline-reencrypt", "-q", "--header", header, "--key-file=-",
        image, input="correct horse",
    )  # fmt: skip


@pytest.mark.matrix
def test_guests_see_what_disks_do_not(cluster, tmp_path, secret):
    """What QEMU and fio write through both sheep is what they read, and nothing of it is on any disk. The volume is
    thin, and cryptsetup decrypts it to the same bytes."""
    content = bytearray(48 * MiB)
    content[MiB : 2 * MiB] = (PATTERN * MiB)[:MiB]
    content[21 * MiB : 22 * MiB + 512] = random.Random(1).randbytes(MiB + 512)
    (tmp_path / "disk").write_bytes(content)

    said = cluster.dog("vdi", "create", "--encrypted", "vm", "48M", *secret).stderr.decode()
    run("qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", tmp_path / "disk", export(cluster, "vm"))
    run("qemu-img", "compare", "-f", "raw", "-F", "raw", tmp_path / "disk", export(cluster, "vm", 1))
    run(
        "fio", "--name=mixed", "--ioengine=nbd", f"--uri={export(cluster, 'vm', 1)}", "--rw=randrw",
        "--bsrange=512-100k", "--blockalign=512", "--offset=40M", "--size=4M", "--iodepth=16",
        "--verify=crc32c", "--randseed=7", cwd=tmp_path,
    )  # fmt: skip

    assert "If you lose the passphrase" in said
    (listed,) = json.loads(cluster.dog("vdi", "list", "vm", "--json").stdout)
    assert (listed["encrypted"], listed["size"], listed["used"]) == (True, 48 * MiB, 4 * 4 * MiB)
    plain = cluster.dog("vdi", "read", "vm", *secret).stdout
    assert plain[: 40 * MiB] == content[: 40 * MiB]
    files = [path for sheep in cluster.sheep for path in sheep.directory.rglob("*") if path.is_file()]
    assert len(files) > 8
    for path in files:
        with suppress(FileNotFoundError):  # a temporary file of a running sheep
            assert not path.read_bytes().count(PATTERN), path

    image = tmp_path / "image"
    image.write_bytes(cluster.dog("vdi", "read", "--encrypted", "vm", *secret).stdout)
    assert "subsystem:     \tsheepdog" in run("cryptsetup", "luksDump", image).lower()
    decrypt(image, tmp_path / "header")
    assert image.read_bytes()[: 48 * MiB] == plain


def test_images_without_a_key(cluster, tmp_path, secret):
    """A user without a key can save the volume as it is stored and write it back; zeros stay holes.

    The manual's commands turn the image into a plain disk without Sheepdog.
    """
    cluster.dog("vdi", "create", "--encrypted", "disk", "40M", *secret)
    cluster.dog("vdi", "write", "disk", "12M", *secret, input=b"some data")
    stored = cluster.dog("vdi", "read", "--encrypted", "disk").stdout
    cluster.dog("vdi", "create", "copy", str(len(stored)))

    cluster.dog("vdi", "write", "--encrypted", "copy", input=stored)
    refused = cluster.dog("vdi", "write", "--encrypted", "copy", input=bytes(MiB), check=False)
    (tmp_path / "alice.luks").write_bytes(stored)
    rescue = blocks("encryption.md")[-1].text
    run("bash", "-ec", rescue.replace("reencrypt --", "reencrypt -q --"), cwd=tmp_path, input="correct horse")

    plain = bytearray(40 * MiB)
    plain[12 * MiB : 12 * MiB + 9] = b"some data"
    assert (tmp_path / "alice.raw").read_bytes() == plain
    assert refused.returncode == 1
    assert b"cryptsetup config --subsystem sheepdog" in refused.stderr
    assert cluster.dog("vdi", "read", "copy", "12M", "12", *secret).stdout == b"some data\0\0\0"
    assert json.loads(cluster.dog("vdi", "list", "copy", "--json").stdout)[0]["used"] == 2 * 4 * MiB
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go("copy")
        assert client.read(12 * MiB, 9) == b"some data"


def test_disks_of_cryptsetup(cluster, tmp_path, secret):
    """A disk that cryptsetup made is served once it is marked."""
    image = tmp_path / "disk"
    with image.open("wb") as file:
        file.truncate(24 * MiB)
    run(
        "cryptsetup", "luksFormat", "-q", "--type", "luks2", "--sector-size", "512", "--pbkdf", "pbkdf2",
        "--pbkdf-force-iterations", "1000", "--key-file=-", image, input="correct horse",
    )  # fmt: skip
    run("cryptsetup", "config", "--subsystem", "sheepdog", image)
    cluster.dog("vdi", "create", "vm2", "24M")

    cluster.dog("vdi", "write", "--encrypted", "vm2", input=image.read_bytes())
    cluster.dog("vdi", "write", "vm2", "1000", *secret, input=PATTERN)
    image.write_bytes(cluster.dog("vdi", "read", "--encrypted", "vm2", *secret).stdout)
    decrypt(image, tmp_path / "header")

    assert image.read_bytes()[1000 : 1000 + len(PATTERN)] == PATTERN


def test_snapshots_and_sizes(cluster, tmp_path, secret):
    """Snapshots, clones, rollback, backups, growth and saved clusters of an encrypted volume need no key."""
    dog = cluster.dog

    def content(name, *words):
        return dog("vdi", "read", name, "0", "4", *words, *secret).stdout

    dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", "family", "16M", *secret)
    dog("vdi", "write", "family", *secret, input=b"old.")
    dog("vdi", "snapshot", "-s", "first", "family")
    dog("vdi", "write", "family", *secret, input=b"new.")
    dog("vdi", "snapshot", "-s", "second", "family")
    dog("vdi", "clone", "-s", "first", "family", "child")
    difference = dog("vdi", "backup", "family", "-F", "first", "-s", "second").stdout
    assert PATTERN not in difference
    dog("vdi", "rollback", "-f", "-s", "first", "family")
    assert (content("family"), content("child"), content("family", "-s", "second")) == (b"old.", b"old.", b"new.")
    dog("vdi", "restore", "-s", "first", "family", input=difference)
    restored = max(vdi["snap_id"] for vdi in json.loads(dog("vdi", "list", "family", "--json").stdout))
    assert content("family", "-s", str(restored)) == b"new."

    dog("vdi", "resize", "child", "20M")
    dog("vdi", "resize", "child", "+1M")
    shrunk = dog("vdi", "resize", "child", "19M", check=False)
    assert b"Shrinking" in shrunk.stderr
    assert json.loads(dog("vdi", "list", "child", "--json").stdout)[0]["size"] == 21 * MiB
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[1].nbd_port}") as client:
        client.go("child")
        assert client.read(21 * MiB - 512, 512) == bytes(512)
    assert dog("vdi", "check", "child").returncode == 0
    assert b"would overwrite its keys" in dog("benchmark", "io", "-f", "child", check=False).stderr


def test_keys(cluster, tmp_path, secret):
    """Passphrases come and go without the data being touched; a sheep serves the volume once it has a key."""
    files = {name: tmp_path / name for name in ("first", "second", "third")}
    for name, file in files.items():
        file.write_text(name)

    def key(what, *words, given=None, new=None, check=True):
        options = [] if given is None else ["--passphrase-file", str(files[given])]
        options += [] if new is None else ["--new-passphrase-file", str(files[new])]
        dog = cluster.dog if new is None else partial(dog_with_cheap_keys, cluster)
        return dog("vdi", "key", what, "locked", *words, *options, check=check, node=0)

    def image():
        path = tmp_path / "image"
        path.write_bytes(cluster.dog("vdi", "read", "--encrypted", "locked", "0", "4M").stdout + bytes(MiB))
        return path

    dog_with_cheap_keys(
        cluster, "vdi", "create", "--encrypted", "locked", "8M", "--passphrase-file", str(files["first"])
    )
    refused = subprocess.run(
        ["qemu-img", "info", export(cluster, "locked")], capture_output=True, text=True, check=False
    )
    assert "volume locked is encrypted, and this sheep has no key for it" in refused.stderr
    listed = run("qemu-nbd", "--list", "--bind=127.0.0.1", f"--port={cluster.sheep[0].nbd_port}")
    assert "bytes in objects of 4194304, locked: no key here" in listed

    key("add", given="first", new="second")
    assert [opens(image(), name) for name in files] == [True, True, False]
    key("change", given="first", new="third")
    assert [opens(image(), name) for name in files] == [False, True, True]
    key("remove", given="second")
    assert [opens(image(), name) for name in files] == [False, False, True]
    last = key("remove", given="third", check=False)
    assert (last.returncode, b"the last key" in last.stderr) == (64, True)
    wrong = key("load", given="first", check=False)
    assert (wrong.returncode, b"no key slot opens" in wrong.stderr) == (1, True)

    key("load", given="third")
    assert json.loads(key("list", "--json").stdout)["loaded"] is True
    run("qemu-io", "-f", "raw", "-c", "write -P 7 0 64k", export(cluster, "locked"))
    key("unload")
    refused = subprocess.run(
        ["qemu-img", "info", export(cluster, "locked")], capture_output=True, text=True, check=False
    )
    assert refused.returncode == 1
    words = ("vdi", "read", "locked", "0", "3", "--passphrase-file", "command:cat {}")
    assert cluster.dog(*words, check=False).returncode == 64
    third = f"command:cat {tmp_path}/third"
    assert cluster.dog(*words[:-1], third).stdout == b"\7\7\7"
