"""``dog vdi import``: what is in the image is on the vdi, or there is no vdi."""

import bz2
import functools
import gzip
import io
import json
import lzma
import os
import signal
import stat
import subprocess
import sys
import tarfile
from compression import zstd
from contextlib import closing

import pytest
from image_server import ImageServer
from scenes import KiB, MiB, pattern, read_all, volume

from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.errors import VdiLocked
from sheepdog.testing.processes.cluster import SheepCluster, reserve_port, wait_until
from sheepdog_cli.dog.images.contents import StreamContent
from sheepdog_cli.dog.images.opening import How, open_image
from sheepdog_cli.dog.images.streams import CannotRead, Stream
from sheepdog_cli.dog.images.web import Download

pytestmark = [pytest.mark.processes]

needs_qemu = pytest.mark.usefixtures("qemu")


def disk(size: int = 30 * MiB) -> bytes:
    """Three objects with data, one with little, and holes between them."""
    content = bytearray(size)
    for at, length in ((0, 5 * MiB), (13 * MiB, 70 * KiB), (22 * MiB, 4 * KiB)):
        content[at : at + length] = pattern(at, length)
    return bytes(content)


DISK = disk()
IN_USE = [0, 1, 3, 5]  # objects


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(2, redundancy="1")
    cluster.format()
    return cluster


@pytest.fixture
def raw(tmp_path):
    path = tmp_path / "disk.img"
    path.write_bytes(DISK)
    return path


def start(cluster: SheepCluster, *words: str, node: int = 0, **options) -> subprocess.Popen[bytes]:
    """A dog that runs beside the test."""
    environment = {**os.environ, "SHEEPDOG_DOG_ADDR": cluster.address(node)}
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    return subprocess.Popen([sys.executable, "-m", "sheepdog_cli.dog", *words], env=environment, **streams)


def refused(cluster: SheepCluster, code: int, *words: str, **options) -> str:
    """What dog says to it; there is no vdi x."""
    done = cluster.dog("vdi", "import", *words, check=False, **options)
    assert done.returncode == code, done.stderr
    assert "x" not in names(cluster)
    return done.stderr.decode()


def names(cluster: SheepCluster) -> dict[str, int]:
    """The names of all volumes, including those that cannot be opened, with the bytes of their objects."""
    return {vdi["name"]: vdi["used"] for vdi in json.loads(cluster.dog("vdi", "list", "--json").stdout)}


def in_use(cluster: SheepCluster, name: str) -> list[int]:
    with volume(cluster, name) as opened:
        return [index for index, _ in opened.inode.map.items()]


PACKERS = {  # at their fastest levels
    "plain": bytes,
    "gzip": functools.partial(gzip.compress, compresslevel=1),
    "xz": functools.partial(lzma.compress, preset=0),
    "bzip2": functools.partial(bz2.compress, compresslevel=1),
    "zstd": zstd.compress,
}


@functools.cache
def packed(name: str) -> bytes:
    """The disk, compressed in that format."""
    return PACKERS[name](DISK)


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKERS)
def test_raw(cluster, tmp_path, name):
    """A file that is the disk, or has it compressed, whatever its name is; holes need no space."""
    path = tmp_path / "image"
    path.write_bytes(packed(name))
    done = cluster.dog("vdi", "import", str(path), name)

    assert (done.stdout, done.stderr) == (b"", b"")
    assert read_all(cluster, name) == DISK
    assert in_use(cluster, name) == IN_USE


@pytest.mark.slow
@needs_qemu
@pytest.mark.parametrize("kind", ["qcow2", "vmdk", "vhdx", "vdi", "vpc", "qcow"])
def test_formats_of_qemu(cluster, raw, tmp_path, kind):
    """From a file, and through a pipe, where it may be compressed besides. A pipe is copied to a file whatever the
    format, so two formats stand for all there."""
    options = ["-o", "force_size=on"] if kind == "vpc" else []
    path = tmp_path / "image"
    subprocess.run(["qemu-img", "convert", "-O", kind, *options, str(raw), str(path)], check=True)
    cluster.dog("vdi", "import", str(path), kind)

    assert read_all(cluster, kind) == DISK
    assert in_use(cluster, kind) == IN_USE
    if kind in ("qcow2", "vpc"):
        cluster.dog("vdi", "import", "-", f"{kind}-piped", input=PACKERS["gzip"](path.read_bytes()))
        assert read_all(cluster, f"{kind}-piped") == DISK


@pytest.mark.slow
def test_pipes(cluster, raw):
    """A vdi grows with what comes; the end of a disk is that of a sector. A file on stdin is a file."""
    odd = pattern(1, 9 * MiB + 5)
    cluster.dog("vdi", "import", "-", "odd", input=odd)
    with raw.open("rb") as file:
        dog = start(cluster, "vdi", "import", "-", "file", stdin=file)
        assert dog.communicate() == (b"", b"")

    assert read_all(cluster, "odd") == odd + bytes(-len(odd) % 512)
    assert read_all(cluster, "file") == DISK


@pytest.mark.slow
def test_options_of_new_vdis(cluster, raw, tmp_path):
    """Labels, copies, object size and encryption are those of ``vdi create``, also where the size shows at the end."""
    secret = tmp_path / "secret"
    secret.write_text("a passphrase\n")
    secret.chmod(0o600)
    key = ("--passphrase-file", str(secret))
    cluster.dog("vdi", "import", "-c", "2", "-z", "23", "--label", "team=web", str(raw), "asked")
    cluster.dog("vdi", "import", "--encrypted", *key, str(raw), "sealed")
    cluster.dog("vdi", "import", "--encrypted", *key, "-", "sealed2", input=DISK)

    (found,) = json.loads(cluster.dog("vdi", "list", "--json", "--label", "team=web").stdout)
    assert (found["name"], found["redundancy"], found["block_size_shift"]) == ("asked", "2", 23)
    assert read_all(cluster, "asked") == DISK
    for name in ("sealed", "sealed2"):
        assert cluster.dog("vdi", "read", *key, name).stdout == DISK
        assert DISK[:4096] not in read_all(cluster, name)
    assert len(in_use(cluster, "sealed")) == len(IN_USE) + 1


@pytest.mark.slow
def test_what_is_no_image(cluster, raw, tmp_path):
    """Each is refused with its reason, and nothing is made."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(raw, "disk.img")

    def said(data: bytes) -> str:
        path = tmp_path / "bad"
        path.write_bytes(data)
        return refused(cluster, 1, str(path), "x").removeprefix(f"Failed to import {path}: ")

    assert said(b"") == "it is empty\n"
    assert said(archive.getvalue()).startswith("it is a tar archive")
    assert said(PACKERS["gzip"](archive.getvalue())).startswith("it is a tar archive")
    assert said(b"\n<!DOCTYPE html>\n<title>Downloads").startswith("it is a web page")
    assert said(packed("gzip")[:-MiB]).endswith("the gzip data ends too early: the file is incomplete\n")
    assert "the xz data is damaged" in said(packed("xz")[: 3 * MiB] + bytes(2 * MiB))
    assert "No such file" in refused(cluster, 1, str(tmp_path / "none"), "x")
    assert "it is a directory" in refused(cluster, 1, str(tmp_path), "x")
    assert f"Perhaps you mean: dog vdi import {raw} NAME" in refused(cluster, 1, "x", str(raw))
    assert "Specify a name for the new VDI" in refused(cluster, 64, str(raw))


@pytest.mark.slow
@needs_qemu
def test_images_that_need_others(cluster, raw, tmp_path):
    """Other files are read only on request, because an untrusted image could name any file."""
    top = tmp_path / "top.qcow2"
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", str(raw), str(top)], check=True)
    flat = tmp_path / "flat.vmdk"
    subprocess.run(
        ["qemu-img", "convert", "-O", "vmdk", "-o", "subformat=monolithicFlat", str(raw), str(flat)], check=True
    )

    assert f"it depends on {raw}. Use --linked" in refused(cluster, 1, str(top), "x")
    assert "flat-flat.vmdk. Use --linked" in refused(cluster, 1, str(flat), "x")
    for path in (top, flat):
        cluster.dog("vdi", "import", "--linked", str(path), path.name)
        assert read_all(cluster, path.name) == DISK


@pytest.mark.slow
@needs_qemu
@pytest.mark.parametrize("kind", ["qcow2", "vmdk", "vhdx", "vdi"])
def test_half_a_download(cluster, raw, tmp_path, kind):
    """QEMU reads zeros where the rest of an image would be; here that is an error."""
    path = tmp_path / "image"
    subprocess.run(["qemu-img", "convert", "-O", kind, str(raw), str(path)], check=True)
    os.truncate(path, 3 * MiB)

    said = refused(cluster, 1, str(path), "x")
    assert "part of it" in said or "incomplete" in said or "truncated" in said


@pytest.mark.slow
def test_without_qemu(cluster, tmp_path, monkeypatch):
    """It is said what is missing, and who brings it."""
    monkeypatch.setenv("PATH", str(tmp_path))
    path = tmp_path / "image"
    path.write_bytes(b"QFI\xfb\0\0\0\3" + bytes(KiB))

    assert "qemu-img, which is not installed here: apt-get install qemu-utils" in refused(cluster, 1, str(path), "x")


@pytest.mark.slow
def test_names_that_are_taken(cluster, raw):
    """Nothing happens to the vdi."""
    cluster.dog("vdi", "create", "taken", "4M")
    for options in ((), ("-f",)):
        done = cluster.dog("vdi", "import", *options, str(raw), "taken", check=False)
        assert (done.returncode, done.stderr) == (3, b"VDI taken exists already\n")
    assert in_use(cluster, "taken") == []


@pytest.mark.slow
def test_downloads(cluster):
    """A download resumes after a broken connection, and its errors quote the server."""
    with ImageServer(DISK, breaks_after=7 * MiB) as server:
        cluster.dog("vdi", "import", server.url, "web")
        assert server.begins == [0, 7 * MiB, 14 * MiB, 21 * MiB, 28 * MiB]
        cluster.dog("vdi", "import", server.url.replace("http://", "HTTP://user:pass%20word@"), "web2")
        assert server.headers[-1]["Authorization"] == "Basic dXNlcjpwYXNzIHdvcmQ="
        said = refused(cluster, 1, f"http://user:secret@{server.address}/none?token=secret", "x")
        assert said == f"Failed to import http://{server.address}/none: the server answers 404 Not Found\n"
        server.parts = False
        assert "the server cannot resume" in refused(cluster, 1, server.url, "x")
    with reserve_port() as unused:
        nobody = f"127.0.0.1:{unused.getsockname()[1]}"
        assert "the server cannot be reached: Connection refused" in refused(cluster, 1, f"http://{nobody}/x", "x")
        assert "only http:// and https://" in refused(cluster, 1, f"ftp://{nobody}/x", "x")
    with ImageServer(packed("gzip"), length=False) as server:
        cluster.dog("vdi", "import", server.url, "web3")

    for name in ("web", "web2", "web3"):
        assert read_all(cluster, name) == DISK


def test_password_stays_with_its_server():
    """A redirect takes the login of an address along within that server, and never to another one."""
    with ImageServer(b"disk") as first, ImageServer(b"disk") as other:
        for target in (first, other):
            Download(f"http://user:secret@{first.address}/redirect?{target.url}").close()

    assert ["Authorization" in headers for headers in first.headers] == [True, True, True]
    assert ["Authorization" in headers for headers in other.headers] == [False]


@pytest.mark.slow
@needs_qemu
def test_no_other_file_is_opened(cluster, tmp_path):
    """QEMU does not even open what an image names, such as a FIFO on which it would wait for ever."""
    fifo = tmp_path / "fifo"
    subprocess.run(
        ["qemu-img", "create", "-q", "-f", "qcow2", "-o", f"data_file={fifo}", tmp_path / "data", "1M"], check=True
    )
    fifo.unlink()
    os.mkfifo(fifo)
    text = f'# Disk DescriptorFile\nCID=1\nparentCID=ffffffff\ncreateType="monolithicFlat"\nRW 8 FLAT "{fifo}" 0\n'
    (tmp_path / "text").write_text(text)
    wrapper = b"KDMV" + (1).to_bytes(4, "little") + bytes(20) + (1).to_bytes(8, "little")
    (tmp_path / "wrapped").write_bytes(wrapper.ljust(512, b"\0") + text.encode())

    for name, other in (("data", "its data file"), ("text", fifo), ("wrapped", fifo)):
        assert f"depends on {other}. Use --linked" in refused(cluster, 1, str(tmp_path / name), "x")


def test_parts_of_downloads():
    """What is known is not sent again, be it the end."""
    with ImageServer(DISK) as server:
        download = Download(server.url)
        stream = Stream(download)
        content = StreamContent(stream, download.length, stream, 0)
        found = [chunk for chunk in content.chunks(4 * MiB, lambda offset: offset != 12 * MiB) if chunk.data]
        download.close()

    assert [(chunk.offset, chunk.data) for chunk in found] == [(12 * MiB, DISK[12 * MiB : 16 * MiB])]
    assert server.begins == [0, 12 * MiB]


def identity_of(word: str, *, linked: bool = False) -> str:
    """What an import of that image is resumed by."""
    found: list[str] = []
    with open_image(word, How(linked=linked), None, found.append):
        return found[0]


def test_only_a_verifiable_image_is_resumed(raw, monkeypatch):
    """A URL without a validator, and a device, can get other bytes without a change in length or time."""
    with ImageServer(b"disk") as server:
        assert identity_of(server.url) != ""
        server.tag = 'W/"weak"'
        assert identity_of(server.url) == ""
    assert identity_of(str(raw)) != ""
    status = os.stat_result((stat.S_IFBLK, *raw.stat()[1:]))
    monkeypatch.setattr(os, "fstat", lambda descriptor: status)
    assert identity_of(str(raw)) == ""


def test_the_identity_covers_all_that_is_read(raw):
    """A query can select another file, and a backing file can change while the image does not."""
    with ImageServer(b"disk") as server:
        assert identity_of(f"{server.url}?disk=1") != identity_of(f"{server.url}?disk=2")
    assert identity_of(str(raw), linked=True) == ""


def test_a_download_without_a_validator_is_not_continued():
    """The rest may belong to a newer file."""
    with ImageServer(b"old disk", breaks_after=4) as server:
        server.tag = 'W/"weak"'
        with closing(Download(server.url)) as download:
            server.data = b"new DISK"
            with pytest.raises(CannotRead, match="cannot resume"):
                Stream(download).read(8)


@pytest.mark.slow
def test_interrupted(cluster):
    """Ctrl-C leaves nothing. A running import is listed as a job, and keeps guests and other imports off its volume."""
    dog = start(cluster, "vdi", "import", "-", "x")
    dog.stdin.write(pattern(1, 90 * MiB))
    dog.stdin.flush()
    wait_until(lambda: names(cluster).get("x", 0) > 0, "the import to be under way")
    jobs = json.loads(cluster.dog("cluster", "jobs", "--json").stdout)
    assert [job["what"] for job in jobs if job["unit"] == "bytes"] == ["import of stdin to x"]
    with pytest.raises(VdiLocked, match="locked"):
        ClusterVolumes(cluster.address(1), user="a guest").open("x")
    assert b"x is being made of stdin\n" in cluster.dog("vdi", "read", "x", check=False).stderr
    other = cluster.dog("vdi", "import", "-f", "-", "x", input=DISK, check=False)
    assert other.returncode == 3
    assert b"VDI x is being made of stdin by dog vdi import on " in other.stderr
    dog.send_signal(signal.SIGINT)

    assert dog.wait(20) == 130
    assert dog.stderr.read() == b"VDI x was incomplete and has been deleted\n"
    assert "x" not in names(cluster)


@pytest.mark.slow
def test_killed(cluster, raw):
    """An import of the same image resumes with the missing objects; that of another one needs ``-f``."""
    content = pattern(5, 40 * MiB)
    with ImageServer(content, stops_at=24 * MiB) as server:
        dog = start(cluster, "vdi", "import", server.url, "k")
        wait_until(lambda: names(cluster).get("k") == 24 * MiB, "the half of it")
        dog.kill()
        dog.communicate()

        def another() -> str:
            done = cluster.dog("vdi", "import", str(raw), "k", check=False)
            assert done.returncode in (3, 0), done.stderr
            return done.stderr.decode()

        wait_until(lambda: "is incomplete" in another(), "its sheep to notice")
        assert f"its import from http://{server.address}/images/disk%20one.img, started 20" in another()
        assert "Use -f to delete the incomplete VDI" in another()

        server.go_on.set()
        server.begins.clear()
        assert b"Resuming" in cluster.dog("vdi", "import", server.url, "k").stderr
        assert server.begins == [0, 24 * MiB]
        assert read_all(cluster, "k") == content

        server.go_on.clear()
        dog = start(cluster, "vdi", "import", server.url, "k2")
        wait_until(lambda: names(cluster).get("k2", 0) > 0, "the beginning")
        dog.kill()
        dog.communicate()
    wait_until(lambda: not cluster.dog("vdi", "import", "-f", str(raw), "k2", check=False).returncode, "another one")
    assert read_all(cluster, "k2") == DISK
    assert "exists already" in cluster.dog("vdi", "import", str(raw), "k2", check=False).stderr.decode()


@pytest.mark.slow
def test_its_sheep_dies(fresh_cluster):
    """The import continues through another sheep, also in a cluster with locks."""
    cluster = fresh_cluster(3, redundancy="2")
    cluster.format("-l")
    content = pattern(3, 40 * MiB)
    dog = start(cluster, "vdi", "import", "-z", "20", "-", "v")  # it reads 16 objects ahead of its writes
    dog.stdin.write(content[: 23 * MiB])
    dog.stdin.flush()
    wait_until(lambda: b" v " in cluster.dog("vdi", "list", node=1).stdout, "the vdi")
    cluster.kill(0)
    output, errors = dog.communicate(content[23 * MiB :], timeout=90)

    assert (dog.returncode, output, errors) == (0, b"", b"")
    cluster.wait_recovered()
    assert read_all(cluster, "v", node=1) == content
