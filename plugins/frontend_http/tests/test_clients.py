"""Clients of other projects, each with a day's work, on real sheep. They find their settings in files of the test."""

from __future__ import annotations

import io
import json
import os
import random
import re
import shutil
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from sheepdog.model.ids import is_btree
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = pytest.mark.processes

MiB = 1024 * 1024


def run(program, *arguments, environment, ok=True):
    """The program ran and (if ``ok``) succeeded; returns what it printed."""
    path = shutil.which(program)
    if path is None:
        missing_service(f"no {program} here (Debian: apt-get install {program})")
    result = subprocess.run(
        [path, *map(str, arguments)], capture_output=True, text=True, timeout=100, check=False, env=environment
    )
    if ok:
        assert result.returncode == 0, result.stderr + result.stdout
    return result.stdout


class Service:
    """Two sheep that serve one cluster over HTTP, and a user of the service."""

    def __init__(self, cluster):
        self.cluster = cluster
        told = json.loads(cluster.dog("http", "user", "add", "alice", "--json").stdout)
        self.key, self.secret = told["access_key"], told["secret_key"]
        self._read_bytes = [0] * len(cluster.sheep)  # of each log
        self.hosts = [self.host(index) for index in range(len(cluster.sheep))]
        self.environment = {
            "PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": self.key, "AWS_SECRET_ACCESS_KEY": self.secret, "AWS_DEFAULT_REGION": "us-east-1",
        }  # fmt: skip

    def host(self, index):
        """``host:port`` at which that sheep serves now. Call it once after each start of the sheep."""
        sheep, since = self.cluster.sheep[index], self._read_bytes[index]
        # A sheep can be a member before its front ends listen.
        wait_until(lambda: b"sheepdog daemon (version" in sheep.log_since(since), f"sheep {index} to listen")
        log = sheep.log_since(since)
        self._read_bytes[index] += len(log)
        return re.findall(rb"http service listen at ([0-9.:]+)", log)[-1].decode()

    def s3(self, index=0, **config):
        """The SDK's client, which looks for nothing anywhere."""
        import boto3
        from botocore.config import Config

        return boto3.session.Session().client(
            "s3", endpoint_url=f"http://{self.hosts[index]}", region_name="us-east-1", aws_access_key_id=self.key,
            aws_secret_access_key=self.secret, config=Config(s3={"addressing_style": "path"}, **config),
        )  # fmt: skip


@pytest.fixture(scope="module")
def service():
    with SheepCluster(2, copies=1, options=("-r", "host=127.0.0.1,port=0,buffer=32M,swift,s3")) as cluster:
        cluster.format()
        yield Service(cluster)


@pytest.fixture
def home(tmp_path, service):
    """An empty home directory, and the environment that names it."""
    home = tmp_path / "home"
    home.mkdir()
    return home, {**service.environment, "HOME": str(home), "TMPDIR": str(tmp_path)}


@pytest.fixture
def files(tmp_path):
    """A directory tree with names that people give, and one large file."""
    generator = random.Random(4)
    root = tmp_path / "files"
    for name, size in (
        ("read me.txt", 10), ("Übung/100 % sicher+.md", 5000), ("Übung/deep/er/a&b=c?#.bin", 70_000), ("empty", 0),
        ("large.bin", 11 * MiB + 5),
    ):  # fmt: skip
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(generator.randbytes(size))
    return root


def tree(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_boto3(service):
    """The SDK of Amazon: buckets, objects, parts, ranges, copies, conditions, listings, presigned addresses."""
    from boto3.s3.transfer import TransferConfig
    from botocore.exceptions import ClientError

    here, there = service.s3(0), service.s3(1)
    data = random.Random(1).randbytes(13 * MiB + 7)
    here.create_bucket(Bucket="boto")
    config = TransferConfig(multipart_threshold=5 * MiB, multipart_chunksize=5 * MiB)
    here.upload_fileobj(io.BytesIO(data), "boto", "dir/large", ExtraArgs={"Metadata": {"of": "test"}}, Config=config)
    there.put_object(Bucket="boto", Key="dir/small", Body=b"small", ContentType="text/plain")

    head = there.head_object(Bucket="boto", Key="dir/large")
    assert (head["ContentLength"], head["Metadata"]) == (len(data), {"of": "test"})
    got = there.get_object(Bucket="boto", Key="dir/large", Range=f"bytes={5 * MiB - 10}-{5 * MiB + 9}")
    assert got["Body"].read() == data[5 * MiB - 10 : 5 * MiB + 10]
    there.copy_object(Bucket="boto", Key="copy", CopySource={"Bucket": "boto", "Key": "dir/large"})
    assert here.get_object(Bucket="boto", Key="copy")["Body"].read() == data
    with pytest.raises(ClientError, match="PreconditionFailed"):
        here.put_object(Bucket="boto", Key="copy", Body=b"x", IfNoneMatch="*")
    listed = here.list_objects_v2(Bucket="boto", Delimiter="/")
    assert [one["Prefix"] for one in listed["CommonPrefixes"]] == ["dir/"]
    assert [one["Key"] for one in listed["Contents"]] == ["copy"]
    for signer in (here, service.s3(1, signature_version="s3v4")):
        url = signer.generate_presigned_url("get_object", Params={"Bucket": "boto", "Key": "dir/small"}, ExpiresIn=60)
        with urllib.request.urlopen(url, timeout=20) as answer:
            assert (answer.read(), answer.headers["Content-Type"]) == (b"small", "text/plain")
    keys = [{"Key": key} for key in ("copy", "dir/large", "dir/small", "never there")]
    assert len(there.delete_objects(Bucket="boto", Delete={"Objects": keys})["Deleted"]) == 4
    here.delete_bucket(Bucket="boto")
    assert [one["Name"] for one in there.list_buckets()["Buckets"] if one["Name"] == "boto"] == []


def test_swiftclient(service, files):
    """OpenStack's client: authentication, upload, listing, ranges, download, deletion; S3 sees the same objects."""
    import swiftclient

    url, s3 = f"http://{service.hosts[0]}/auth/v1.0", service.s3(1)
    with closing(swiftclient.Connection(url, "alice", service.secret, retries=0)) as swift:
        swift.put_container("swift-box")
        for name, data in tree(files).items():
            swift.put_object("swift-box", name, data, content_type="application/x-test")

        headers, listed = swift.get_container("swift-box", full_listing=True)
        assert {one["name"]: one["bytes"] for one in listed} == {k: len(v) for k, v in tree(files).items()}
        assert int(headers["x-container-object-count"]) == len(tree(files))
        for name, data in tree(files).items():
            headers, got = swift.get_object("swift-box", name)
            assert (got, headers["content-type"]) == (data, "application/x-test")
            assert s3.get_object(Bucket="swift-box", Key=name)["Body"].read() == data
        _, part = swift.get_object("swift-box", "large.bin", headers={"Range": "bytes=100-199"})
        assert part == tree(files)["large.bin"][100:200]
        with pytest.raises(swiftclient.ClientException, match="409"):
            swift.delete_container("swift-box")
        for name in tree(files):
            swift.delete_object("swift-box", name)
        swift.delete_container("swift-box")
        assert int(swift.head_account()["x-account-object-count"]) == 0


@pytest.mark.slow
def test_rclone(service, home, files, tmp_path):
    """A tree is synchronized there and back, compared, changed, synchronized again and purged."""
    directory, environment = home
    config = directory / "rclone.conf"
    config.write_text(
        "[sheep]\ntype = s3\nprovider = Other\nenv_auth = false\n"
        f"access_key_id = {service.key}\nsecret_access_key = {service.secret}\nendpoint = http://{service.hosts[1]}\n"
    )

    def rclone(*words):
        common = ("--config", config, "--retries", "1", "--low-level-retries", "1", "--s3-chunk-size", "5M",
                  "--s3-upload-cutoff", "5M")  # fmt: skip
        return run("rclone", *common, *words, environment=environment)

    rclone("sync", files, "sheep:rclone-box/tree")
    rclone("check", files, "sheep:rclone-box/tree")
    (files / "empty").unlink()
    (files / "read me.txt").write_text("other words")
    rclone("sync", files, "sheep:rclone-box/tree")
    rclone("copy", "sheep:rclone-box/tree", tmp_path / "back")

    assert tree(tmp_path / "back") == tree(files)
    assert len(rclone("lsf", "-R", "--files-only", "sheep:rclone-box").splitlines()) == 4
    rclone("purge", "sheep:rclone-box")
    assert "rclone-box" not in rclone("lsd", "sheep:")


@pytest.mark.slow
def test_s3cmd(service, home, files, tmp_path):
    """Put, in parts and whole, list, information, get, move and remove."""
    directory, environment = home
    config = directory / "s3cfg"
    config.write_text(
        f"[default]\naccess_key = {service.key}\nsecret_key = {service.secret}\nhost_base = {service.hosts[0]}\n"
        f"host_bucket = {service.hosts[0]}\nuse_https = False\nmultipart_chunk_size_mb = 5\nmax_retries = 1\n"
    )

    def s3cmd(*words):
        return run("s3cmd", "-c", config, "--no-progress", *words, environment=environment)

    s3cmd("mb", "s3://s3cmd-box")
    s3cmd("put", "--recursive", f"{files}/", "s3://s3cmd-box/all/")
    assert "MD5 sum" in s3cmd("info", "s3://s3cmd-box/all/large.bin")
    s3cmd("mv", "s3://s3cmd-box/all/read me.txt", "s3://s3cmd-box/all/moved.txt")
    (tmp_path / "got").mkdir()
    s3cmd("get", "--recursive", "s3://s3cmd-box/all/", f"{tmp_path}/got/")

    expected = tree(files)
    expected["moved.txt"] = expected.pop("read me.txt")
    assert tree(tmp_path / "got") == expected
    s3cmd("rb", "--recursive", "--force", "s3://s3cmd-box")
    assert "s3cmd-box" not in s3cmd("ls")


@pytest.mark.slow
def test_restic(service, home, files, tmp_path):
    """A repository for backups: made, filled twice, checked with all its data, restored, and thinned out."""
    _, environment = home
    environment |= {"RESTIC_PASSWORD": "of the test", "RESTIC_REPOSITORY": f"s3:http://{service.hosts[0]}/restic-box"}

    def restic(*words):
        return run("restic", "--no-cache", *words, environment=environment)

    restic("init")
    restic("backup", files)
    (files / "read me.txt").write_text("new words")
    restic("backup", files)
    restic("check", "--read-data")
    restic("restore", "latest", "--target", tmp_path / "restored")
    assert tree(tmp_path / "restored" / files.relative_to("/")) == tree(files)
    restic("forget", "--keep-last", "1", "--prune")
    assert len(json.loads(restic("snapshots", "--json"))) == 1


class Pattern(io.RawIOBase):
    """A file of any size that takes no memory."""

    def __init__(self, size):
        self._left = size
        self._piece = random.Random(9).randbytes(MiB)

    def readable(self):
        return True

    def readinto(self, buffer):
        count = min(len(buffer), self._left, MiB)
        buffer[:count] = self._piece[:count]
        self._left -= count
        return count


def peak_during(sheep, work):
    """(MB by which the memory of the sheep has grown at its largest, result) of ``work()``."""

    def status(key):
        text = Path(f"/proc/{sheep.process.pid}/status").read_text()
        return int(re.search(rf"{key}:\s+([0-9]+) kB", text)[1]) / 1024

    Path(f"/proc/{sheep.process.pid}/clear_refs").write_text("5")
    before = status("VmRSS")
    result = work()
    return status("VmHWM") - before, result


@pytest.mark.slow
def test_memory(service):
    """Large objects pass through a sheep in pieces, up and down, in one request and in many at once."""
    from boto3.s3.transfer import TransferConfig

    size = int(os.environ.get("SHEEPDOG_TEST_HTTP_MB", "200")) * MiB
    s3 = service.s3(0, read_timeout=600)
    s3.create_bucket(Bucket="memory")
    sheep = service.cluster.sheep[0]
    parts = TransferConfig(multipart_chunksize=max(16 * MiB, size // 9000), max_concurrency=10)

    def up():
        s3.upload_fileobj(Pattern(size), "memory", "large", Config=parts)

    def down():
        return sum(map(len, s3.get_object(Bucket="memory", Key="large")["Body"].iter_chunks(MiB)))

    grown, _ = peak_during(sheep, up)
    assert grown < 100
    grown, received = peak_during(sheep, down)
    assert (received, grown < 100) == (size, True)
    s3.delete_object(Bucket="memory", Key="large")
    s3.delete_bucket(Bucket="memory")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_thousands_of_keys():
    """The map of a bucket in a thin cluster grows leaves while two sheep write, and survives a crash of all."""
    keys = [f"key {number:04}" for number in range(4500)]
    with SheepCluster(3, thin=True, sync=True, options=("-r", "host=127.0.0.1,port=0,s3")) as cluster:
        cluster.format()
        service = Service(cluster)
        writers = [service.s3(0), service.s3(1)]
        writers[0].create_bucket(Bucket="many")

        def put(number):
            writers[number // 250 % 2].put_object(Bucket="many", Key=keys[number], Body=keys[number].encode())

        with ThreadPoolExecutor(8) as threads:
            list(threads.map(put, range(len(keys))))
        assert len({oid for oid, _ in cluster.census() if is_btree(oid)}) > 2
        for index in range(3):
            cluster.pause(index)  # so that none sees another die
        for index in range(3):
            cluster.kill(index)
        for index in range(3):
            cluster.restart(index, wait=False)
        cluster.wait_recovered(timeout_s=300)  # each node replays thousands of entries

        service.hosts[2] = service.host(2)
        reader = service.s3(2)
        pages = reader.get_paginator("list_objects_v2").paginate(Bucket="many")
        assert [found["Key"] for page in pages for found in page["Contents"]] == keys
        for key in keys[::9]:
            assert reader.get_object(Bucket="many", Key=key)["Body"].read() == key.encode()
        cluster.dog("cluster", "check", timeout_s=280)


@pytest.mark.slow
def test_space_comes_back(service):
    """What was deleted takes no space soon afterwards, whichever sheep has served it."""
    service.s3(0).create_bucket(Bucket="space")
    before = set(service.cluster.census())  # may include objects of other buckets that are being freed
    for index in (0, 1):
        service.s3(index).put_object(Bucket="space", Key=f"of-{index}", Body=bytes(10 * MiB))
    assert len(set(service.cluster.census()) - before) >= 8
    for index in (0, 1):
        service.s3(1 - index).delete_object(Bucket="space", Key=f"of-{index}")

    wait_until(lambda: set(service.cluster.census()) <= before, "the space to be free", timeout_s=40)
    service.s3(0).delete_bucket(Bucket="space")


def test_lifecycle_and_cors_on_real_sheep(service):
    """Rules that are given through one sheep hold on the other, and an object whose date has passed goes."""
    here, there = service.s3(0), service.s3(1)
    here.create_bucket(Bucket="rules")
    for key in ("keep", "tmp/" + "x" * 1020):
        here.put_object(Bucket="rules", Key=key, Body=b"x")
    cors = [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Date": "2020-01-01"}}

    here.put_bucket_cors(Bucket="rules", CORSConfiguration={"CORSRules": cors})
    here.put_bucket_lifecycle_configuration(Bucket="rules", LifecycleConfiguration={"Rules": [rule]})

    assert there.get_bucket_cors(Bucket="rules")["CORSRules"] == cors
    assert there.get_bucket_lifecycle_configuration(Bucket="rules")["Rules"][0]["Filter"] == rule["Filter"]
    wait_until(lambda: there.list_objects_v2(Bucket="rules")["KeyCount"] == 1, "the object to expire")
    there.delete_object(Bucket="rules", Key="keep")
    here.delete_bucket(Bucket="rules")
