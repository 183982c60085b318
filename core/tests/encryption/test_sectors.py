"""The cipher of a volume's data."""

import hashlib
import random
import sys

import pytest

from sheepdog.encryption.sectors import BLOCK_BYTES, SectorCipher
from sheepdog.errors import ConfigError


def model(key, sector_bytes, first, offset, data, *, encrypts):
    """One cipher of the library ``cryptography`` for each sector. Blocks that are stored as zeros read as zeros."""
    ciphers = pytest.importorskip("cryptography.hazmat.primitives.ciphers")
    before = offset % sector_bytes
    padded, found = bytes(before) + data, bytearray()
    for at in range(0, len(padded), sector_bytes):
        tweak = (first + (offset - before + at) // 512).to_bytes(16, "little")
        cipher = ciphers.Cipher(ciphers.algorithms.AES(key), ciphers.modes.XTS(tweak))
        found += (cipher.encryptor() if encrypts else cipher.decryptor()).update(padded[at : at + sector_bytes])
    del found[:before]
    for at in () if encrypts else range(0, len(data), BLOCK_BYTES):
        if not any(data[at : at + BLOCK_BYTES]):
            found[at : at + BLOCK_BYTES] = bytes(BLOCK_BYTES)
    return found


def test_stored_bytes():
    """The cipher text is that of release 1.1.0."""
    stored = SectorCipher(bytes(range(64)), 4096, first=7).encrypt(4096 + 48, bytes(range(256)) * 64)

    assert hashlib.sha256(stored).hexdigest() == "3eabf6983d4a9c49734059e52c70d968667088a79ecd63a779a46be6c09dc8b5"


def test_blocks_stand_alone():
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


@pytest.mark.parametrize("seed", range(4))
def test_agrees_with_the_model(seed):
    """Both give the same bytes for every key size, sector size and range, also where sector numbers pass 2**64."""
    rng = random.Random(seed)
    for _ in range(50):
        key, first = rng.randbytes(rng.choice([32, 64])), rng.choice([0, 5, 2**64 - 3])
        cipher = SectorCipher(key, size := rng.choice([512, 1024, 2048, 4096]), first=first)
        offset = BLOCK_BYTES * rng.randrange(rng.choice([300, 1 << 36]))
        data = bytearray(rng.randbytes(BLOCK_BYTES * rng.randrange(rng.choice([3, 5000]))))
        begin, end = sorted(rng.randint(0, len(data)) for _ in range(2))
        data[begin:end] = bytes(end - begin)

        assert cipher.encrypt(offset, data) == model(key, size, first, offset, data, encrypts=True)
        assert cipher.decrypt(offset, data) == model(key, size, first, offset, data, encrypts=False)


@pytest.mark.parametrize(("sector_bytes", "offset", "length"), [(8192, 0, 16), (0, 0, 16), (512, 8, 16), (512, 0, 20)])
def test_c_refuses_bad_ranges(sector_bytes, offset, length):
    """The extension checks what its buffers depend on."""
    with pytest.raises(ValueError, match="does not take"):
        SectorCipher(bytes(range(64)), sector_bytes).encrypt(offset, bytes(length))


def test_without_openssl(monkeypatch):
    """The message names what to install."""
    monkeypatch.setitem(sys.modules, "sheepdog.encryption._xts", None)

    with pytest.raises(ConfigError, match="apt-get install libssl3"):
        SectorCipher(bytes(range(64)), 4096)
