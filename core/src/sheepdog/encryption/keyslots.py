"""Creates the key slots of a LUKS2 header, and opens them with a passphrase to get the volume's key.

A slot holds the volume's key in 4000 stripes, all of which are needed to recover it. Overwriting any part of a slot
thus destroys it (the anti-forensic splitter of the LUKS specification). The stripes are encrypted with a key that is
derived from the passphrase.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable
from typing import Any

from sheepdog.encryption import library
from sheepdog.encryption.sectors import SectorCipher
from sheepdog.errors import InvalidParameters

Fields = dict[str, Any]  # Any: what JSON carries

KEY_BYTES = 64  # two keys of AES-256
CIPHER = "aes-xts-plain64"
HASH = "sha256"
STRIPES = 4000
SLOT_SECTOR_BYTES = 512
SALT_BYTES = 32
# The second recommendation of RFC 9106, for little memory: a sheep opens many volumes, perhaps on a small host.
ARGON2_PASSES, ARGON2_KIB, ARGON2_LANES = 3, 64 << 10, 4
# Other tools' headers may ask for more. These limits keep a crafted header from exhausting a sheep's memory.
ARGON2_KIB_MAX = 1 << 20  # what cryptsetup takes at most, unless told otherwise
ARGON2_PASSES_MAX, ARGON2_LANES_MAX, PBKDF2_ITERATIONS_MAX = 1000, 64, 100_000_000
DIGEST_ITERATIONS = 1000  # few, because the key is random and cannot be guessed


class WrongPassphrase(InvalidParameters):
    """The passphrase opens none of the volume's key slots."""


def make_slot(passphrase: bytes, key: bytes, area: Fields, random: Callable[[int], bytes]) -> tuple[Fields, memoryview]:
    """A key slot that gives ``key`` for the passphrase, and the bytes of its area.

    :param area: ``offset`` and ``size`` of it in the header, as JSON has them.
    """
    kdf = {
        "type": "argon2id",
        "time": ARGON2_PASSES,
        "memory": ARGON2_KIB,
        "cpus": ARGON2_LANES,
        "salt": _text(random(SALT_BYTES)),
    }
    slot = {
        "type": "luks2",
        "key_size": len(key),
        "af": {"type": "luks1", "stripes": STRIPES, "hash": HASH},
        "area": {"type": "raw", **area, "encryption": CIPHER, "key_size": KEY_BYTES},
        "kdf": kdf,
    }
    cipher = SectorCipher(_derive(kdf, passphrase, KEY_BYTES), SLOT_SECTOR_BYTES)
    return slot, cipher.encrypt(0, _split(key, random))


def open_slot(slot: Fields, material: bytes, passphrase: bytes) -> bytes:
    """Decrypts the slot's key. If the passphrase is wrong, the result is not the volume's key.

    :param material: the slot's area, at least ``material_bytes`` of it.
    :raises InvalidParameters: the slot is of an unsupported kind.
    """
    area, stripes = slot["area"], slot["af"]
    if area["encryption"] != CIPHER or stripes["type"] != "luks1":
        raise InvalidParameters(f"a key slot uses {area['encryption']}; only {CIPHER} is supported")
    key_bytes = _bounded(area["key_size"], KEY_BYTES, "bytes of a key")
    cipher = SectorCipher(_derive(slot["kdf"], passphrase, key_bytes), SLOT_SECTOR_BYTES)
    plain = cipher.decrypt(0, material[: material_bytes(slot)])
    return _merge(bytes(plain), int(slot["key_size"]), str(stripes["hash"]))


def material_bytes(slot: Fields) -> int:
    """How much of its area the slot uses."""
    return int(slot["key_size"]) * int(slot["af"]["stripes"])


def make_digest(key: bytes, random: Callable[[int], bytes]) -> Fields:
    """The digest by which ``is_key`` recognizes the volume's key."""
    salt = random(SALT_BYTES)
    digest = hashlib.pbkdf2_hmac(HASH, key, salt, DIGEST_ITERATIONS)
    return {
        "type": "pbkdf2", "hash": HASH, "iterations": DIGEST_ITERATIONS, "salt": _text(salt), "digest": _text(digest),
    }  # fmt: skip


def is_key(digest: Fields, key: bytes) -> bool:
    """Whether it is the key that the digest was made of."""
    wanted = base64.b64decode(digest["digest"])
    rounds = _bounded(digest["iterations"], PBKDF2_ITERATIONS_MAX, "iterations")
    found = hashlib.pbkdf2_hmac(digest["hash"], key, base64.b64decode(digest["salt"]), rounds, len(wanted))
    return hmac.compare_digest(found, wanted)


def _derive(kdf: Fields, passphrase: bytes, length: int) -> bytes:
    salt = base64.b64decode(kdf["salt"])
    if kdf["type"] == "pbkdf2":
        rounds = _bounded(kdf["iterations"], PBKDF2_ITERATIONS_MAX, "iterations")
        return hashlib.pbkdf2_hmac(str(kdf["hash"]), passphrase, salt, rounds, length)
    if kdf["type"] != "argon2id":
        raise InvalidParameters(f"a key slot uses {kdf['type']}; only argon2id and pbkdf2 are supported")
    argon2 = library.load("kdf.argon2").Argon2id(
        salt=salt,
        length=length,
        iterations=_bounded(kdf["time"], ARGON2_PASSES_MAX, "passes"),
        lanes=_bounded(kdf["cpus"], ARGON2_LANES_MAX, "lanes"),
        memory_cost=_bounded(kdf["memory"], ARGON2_KIB_MAX, "KiB"),
    )
    return bytes(argon2.derive(passphrase))


def _bounded(value: Any, most: int, what: str) -> int:  # Any: whatever the header says
    number = int(value)
    if not 0 < number <= most:
        raise InvalidParameters(f"a key slot takes {number} {what} to open; the limit is {most}")
    return number


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


# ---- the stripes


def _split(key: bytes, random: Callable[[int], bytes]) -> bytes:
    stripes, mixed = [], bytes(len(key))
    for _ in range(STRIPES - 1):
        stripe = random(len(key))
        stripes.append(stripe)
        mixed = _diffuse(_xor(mixed, stripe), HASH)
    return b"".join([*stripes, _xor(mixed, key)])


def _merge(material: bytes, length: int, hash_name: str) -> bytes:
    mixed = bytes(length)
    last = len(material) - length
    for at in range(0, last, length):
        mixed = _diffuse(_xor(mixed, material[at : at + length]), hash_name)
    return _xor(mixed, material[last:])


def _xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one, "little") ^ int.from_bytes(other, "little")).to_bytes(len(one), "little")


def _diffuse(block: bytes, hash_name: str) -> bytes:
    """The diffusion function of LUKS: it hashes each part, so that every bit depends on all bits of its part."""
    size = hashlib.new(hash_name).digest_size
    parts = (
        hashlib.new(hash_name, number.to_bytes(4, "big") + block[at : at + size]).digest()[: len(block) - at]
        for number, at in enumerate(range(0, len(block), size))
    )
    return b"".join(parts)
