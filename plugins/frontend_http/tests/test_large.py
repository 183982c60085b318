"""Ten gigabytes go through a sheep that never has more than a little of them."""

import hashlib
import io
import random
import re
from pathlib import Path

import pytest

from sheepdog.testing.processes.cluster import SheepCluster

from .test_clients import Service

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]

MiB = 1024**2
SIZE = 10 * 1024 * MiB
GROWTH_MAX = 60 * MiB  # of which the checksums of what is stored are the larger part, and bounded


class Numbers(io.RawIOBase):
    """Bytes of which no two megabytes are alike, as a file that is read once."""

    def __init__(self, size):
        self._left = size
        self._block = random.Random(1).randbytes(MiB)
        self.digest = hashlib.sha256()

    def readable(self):
        return True

    def readinto(self, buffer):
        count = min(len(buffer), self._left, MiB)
        data = (self._left.to_bytes(8, "little") + self._block)[:count]
        buffer[:count] = data
        self.digest.update(data)
        self._left -= count
        return count


def memory_bytes(sheep, what):
    """VmRSS, what it has; VmHWM, the most that it ever had."""
    status = Path(f"/proc/{sheep.process.pid}/status").read_text()
    return int(re.search(rf"{what}:\s+(\d+)", status)[1]) * 1024


def test_ten_gigabytes():
    """Up in parts and down in one stream."""
    from boto3.s3.transfer import TransferConfig

    with SheepCluster(1, copies=1, options=("-r", "host=127.0.0.1,port=0,s3")) as cluster:
        cluster.format()
        client = Service(cluster).s3(0, read_timeout=600)
        client.create_bucket(Bucket="box")
        before = memory_bytes(cluster.sheep[0], "VmRSS")
        sent = Numbers(SIZE)
        parts = TransferConfig(multipart_chunksize=64 * MiB, max_concurrency=2)
        client.upload_fileobj(io.BufferedReader(sent, MiB), "box", "large", Config=parts)
        digest = hashlib.sha256()
        for piece in client.get_object(Bucket="box", Key="large")["Body"].iter_chunks(MiB):
            digest.update(piece)
        peak = memory_bytes(cluster.sheep[0], "VmHWM")
    assert digest.digest() == sent.digest.digest()
    assert peak - before < GROWTH_MAX, f"the sheep had {before / MiB:.0f} MB, then {peak / MiB:.0f} MB"
