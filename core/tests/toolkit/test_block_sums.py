"""The C extension and the xxhash package compute the same checksums for many blocks as for each single one."""

import os
import random
import subprocess
import sys
import sysconfig
from importlib.machinery import ExtensionFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

import pytest

from sheepdog.toolkit import block_sums
from sheepdog.toolkit.block_sums import BLOCK_BYTES, sum_of, sums_by_xxhash, sums_of

SOURCE = Path(__file__).parents[2] / "native" / "block_sums.c"
MANY = 300  # blocks: more than the extension makes while it keeps others waiting, and than xxhash is given at once
WITHOUT_EXTENSION = """
import sys
sys.modules["sheepdog.toolkit._block_sums"] = None
from sheepdog.toolkit import block_sums
assert not block_sums.IN_C
assert list(block_sums.sums_of(memoryview(bytes(8192)))) == [block_sums.sum_of(bytes(4096))] * 2
"""


def one_by_one(data):
    return [sum_of(data[begin : begin + BLOCK_BYTES]) for begin in range(0, len(data), BLOCK_BYTES)]


def test_extension_is_here():
    """What the other tests find out is true of the extension, too."""
    if not block_sums.IN_C:
        reason = "core was installed without a C compiler or Python's headers (Debian: apt-get install gcc python3-dev)"
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


def test_without_extension():
    """A sheep that was installed where nothing could be compiled makes the same sums."""
    subprocess.run([sys.executable, "-c", WITHOUT_EXTENSION], check=True, timeout=60)


@pytest.mark.skipif(not block_sums.IN_C, reason="see above")
def test_older_processors(tmp_path):
    """Those without AVX2 make the same sums."""
    library = tmp_path / "_block_sums.abi3.so"
    command = [
        "cc",
        "-O3",
        "-shared",
        "-fPIC",
        f"-I{sysconfig.get_path('include')}",
        "-D__builtin_cpu_supports(name)=0",
    ]
    subprocess.run([*command, "-o", library, SOURCE], check=True)
    loader = ExtensionFileLoader("_block_sums", str(library))
    older = module_from_spec(spec_from_loader("_block_sums", loader))
    loader.exec_module(older)
    data = random.Random(2).randbytes(MANY * BLOCK_BYTES)

    assert list(memoryview(older.sums_of(data)).cast("I")) == one_by_one(data)


@pytest.mark.parametrize("make", [sums_of, sums_by_xxhash])
@pytest.mark.parametrize("blocks", [0, 1, 2, 3, 4, 5, 63, 64, 65, 255, 256, 257, MANY])
def test_many_blocks_at_once(make, blocks):
    """All lengths, wherever in memory the blocks lie."""
    rng = random.Random(blocks)
    data = rng.randbytes(MANY * BLOCK_BYTES + 64)

    for offset in (0, 1, 8, 16, 33, 64):
        part = data[offset : offset + blocks * BLOCK_BYTES]
        for view in (memoryview(data)[offset : offset + len(part)], memoryview(bytearray(part))):
            assert list(make(view)) == one_by_one(part)


@pytest.mark.parametrize("make", [sums_of, sums_by_xxhash])
def test_every_bit_counts(make):
    """No place of a block is left out, nor one of its bits."""
    data = bytearray(random.Random(1).randbytes(BLOCK_BYTES))
    before = list(make(memoryview(data)))

    for at in range(BLOCK_BYTES):
        data[at] ^= 1 << at % 8
        assert list(make(memoryview(data))) == [sum_of(data)] != before
        data[at] ^= 1 << at % 8


@pytest.mark.parametrize("make", [sums_of, sums_by_xxhash])
def test_bytes_with_gaps(make):
    """Bytes that do not lie side by side are refused."""
    with pytest.raises(BufferError):
        make(memoryview(bytes(2 * MANY * BLOCK_BYTES))[::2])
