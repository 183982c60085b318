"""The cipher of a volume's data, in C and in Python."""

import hashlib
import random

import pytest

from sheepdog.encryption import sectors
from sheepdog.encryption.sectors import BLOCK_BYTES, SectorCipher

needs_c = pytest.mark.skipif(sectors._in_c is None, reason="the extension is not compiled, or finds no OpenSSL 3")


@pytest.fixture(params=[pytest.param("C", marks=needs_c), "Python"])
def either(request, monkeypatch):
    if request.param == "Python":
        monkeypatch.setattr(sectors, "_in_c", None)


def test_stored_bytes(either):
    """The cipher text is that of release 1.1.0."""
    stored = SectorCipher(bytes(range(64)), 4096, first=7).encrypt(4096 + 48, bytes(range(256)) * 64)

    assert hashlib.sha256(stored).hexdigest() == "3eabf6983d4a9c49734059e52c70d968667088a79ecd63a779a46be6c09dc8b5"


def test_blocks_stand_alone(either):
    """Any blocks can be written and read without their neighbours; what is stored as zeros is zeros."""
    rng = random.Random(5)
    cipher = SectorCipher(rng.randbytes(64), 4096)
    plain = rng.randbytes(3 * 4096)
    stored = bytearray(cipher.encrypt(8192, plain))

    for _ in range(300):
        begin, end = sorted(rng.sample(range(0, len(plain) + 1, BLOCK_BYTES), 2))
        assert cipher.encrypt(8192 + begin, plain[begin:end]) == stored[begin:end]
        assert cipher.decrypt(8192 + begin, stored[begin:end]) == plain[begin:end]
    stored[4000:8192] = bytes(4192)
    assert cipher.decrypt(8192, stored) == plain[:4000] + bytes(4192) + plain[8192:]


@needs_c
@pytest.mark.parametrize("seed", range(4))
def test_c_agrees_with_python(monkeypatch, seed):
    """Both give the same bytes for every key size, sector size and range, also where sector numbers pass 2**64."""
    rng = random.Random(seed)
    for _ in range(50):
        key, first = rng.randbytes(rng.choice([32, 64])), rng.choice([0, 5, 2**64 - 3])
        cipher = SectorCipher(key, rng.choice([512, 1024, 2048, 4096]), first=first)
        offset = BLOCK_BYTES * rng.randrange(rng.choice([300, 1 << 36]))
        data = bytearray(rng.randbytes(BLOCK_BYTES * rng.randrange(rng.choice([3, 5000]))))
        begin, end = sorted(rng.randint(0, len(data)) for _ in range(2))
        data[begin:end] = bytes(end - begin)
        in_c = cipher.encrypt(offset, data), cipher.decrypt(offset, data)

        with monkeypatch.context() as patch:
            patch.setattr(sectors, "_in_c", None)
            assert (cipher.encrypt(offset, data), cipher.decrypt(offset, data)) == in_c


@needs_c
@pytest.mark.parametrize(("sector_bytes", "offset", "length"), [(8192, 0, 16), (0, 0, 16), (512, 8, 16), (512, 0, 20)])
def test_c_refuses_bad_ranges(sector_bytes, offset, length):
    """The extension checks what its buffers depend on."""
    with pytest.raises(ValueError, match="does not take"):
        SectorCipher(bytes(range(64)), sector_bytes).encrypt(offset, bytes(length))
