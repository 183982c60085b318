"""The C extension and the xxhash package compute the same checksums for many blocks as for each single one."""

import random
import subprocess
import sysconfig
from importlib.machinery import ExtensionFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

import pytest

from sheepdog.toolkit.block_sums import BLOCK_BYTES, sum_of, sums_of

SOURCE = Path(__file__).parents[2] / "native" / "block_sums.c"
MANY = 300  # blocks: more than the extension makes while it keeps others waiting


def one_by_one(data):
    return [sum_of(data[begin : begin + BLOCK_BYTES]) for begin in range(0, len(data), BLOCK_BYTES)]


@pytest.mark.parametrize("flag", ["-D__builtin_cpu_supports(name)=0", "-DPORTABLE"], ids=["SSE2", "portable"])
def test_other_processors(tmp_path, flag):
    """Those without AVX2, and those of other families, make the same sums."""
    library = tmp_path / "_block_sums.abi3.so"
    command = ["cc", "-O3", "-Wall", "-Werror", "-shared", "-fPIC", f"-I{sysconfig.get_path('include')}", flag]
    subprocess.run([*command, "-o", library, SOURCE], check=True)
    loader = ExtensionFileLoader("_block_sums", str(library))
    older = module_from_spec(spec_from_loader("_block_sums", loader))
    loader.exec_module(older)
    data = random.Random(2).randbytes(MANY * BLOCK_BYTES)

    assert list(memoryview(older.sums_of(data)).cast("I")) == one_by_one(data)


@pytest.mark.parametrize("blocks", [0, 1, 2, 3, 4, 5, 63, 64, 65, 255, 256, 257, MANY])
def test_many_blocks_at_once(blocks):
    """All lengths, wherever in memory the blocks lie."""
    rng = random.Random(blocks)
    data = rng.randbytes(MANY * BLOCK_BYTES + 64)

    for offset in (0, 1, 8, 16, 33, 64):
        part = data[offset : offset + blocks * BLOCK_BYTES]
        for view in (memoryview(data)[offset : offset + len(part)], memoryview(bytearray(part))):
            assert list(sums_of(view)) == one_by_one(part)


def test_every_bit_counts():
    """No place of a block is left out, nor one of its bits."""
    data = bytearray(random.Random(1).randbytes(BLOCK_BYTES))
    before = list(sums_of(memoryview(data)))

    for at in range(BLOCK_BYTES):
        data[at] ^= 1 << at % 8
        assert list(sums_of(memoryview(data))) == [sum_of(data)] != before
        data[at] ^= 1 << at % 8


def test_bytes_with_gaps():
    """Bytes that do not lie side by side are refused."""
    with pytest.raises(BufferError):
        sums_of(memoryview(bytes(2 * MANY * BLOCK_BYTES))[::2])
