"""The files of a repository: named by content, compressed and encrypted (docs/reference/backup-format.md).

All files except ``config`` and those in ``keys/`` are *sealed*: compressed, and encrypted with a key of their own,
which also detects a damaged or swapped file. These keys derive from one secret. Without a passphrase the secret is in
``config`` in plain text. Otherwise it is wrapped in ``keys/``, once for each passphrase.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import json
import secrets
from collections.abc import Callable
from typing import Any

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from sheepdog.api import ConfigError
from sheepdog_backup.directories import INCOMING
from sheepdog_backup.places import Missing, NoRepository, Place, PlaceError

FORMAT = "sheepdog-backup"
VERSION = 1
VERSION_EXTENDED = 2  # with saved snapshots or patches
CONFIG = "config"
KEYS = "keys"
PIECES = "pieces"

SECRET_BYTES = 32
SALT_BYTES = 32
NAME_BYTES = 32  # of the name of a chunk
HOLE = bytes(NAME_BYTES)  # stands for zeros
NONCE = bytes(12)  # each key encrypts one file
LEVEL = 3  # of zstd
PLAIN_BYTES_MAX = 64 << 20  # for one file, so that a damaged or hostile one cannot exhaust the memory
# The second choice of RFC 9106, as for encrypted volumes.
ARGON2 = {"iterations": 3, "memory_cost": 64 << 10, "lanes": 4}
ARGON2_MAX = {"iterations": 1000, "memory_cost": 1 << 20, "lanes": 64}


class Damaged(PlaceError):
    """A file is missing or corrupt."""


class Locked(ConfigError):
    """The repository is encrypted, and the passphrase is missing or wrong."""


class Vault:
    """An open backup repository, with its keys."""

    def __init__(self, place: Place, identity: str, secret: bytes) -> None:
        """
        :param identity: the unique id of the repository.
        :param secret: from which all keys are derived.
        """
        self.place = place
        self.identity = identity
        self._seals = _derived(secret, b"seals")
        self._names = _derived(secret, b"names")

    # ---- files

    def seal(self, name: str, data: bytes | bytearray | memoryview) -> bytes:
        """Compresses and encrypts the data for the file of that name."""
        salt = secrets.token_bytes(SALT_BYTES)
        packed = zstandard.ZstdCompressor(level=LEVEL).compress(data)
        return salt + AESGCM(self._key(salt)).encrypt(NONCE, packed, name.encode())

    def unseal(self, name: str, sealed: bytes) -> bytes:
        """:raises Damaged: the data is corrupt, or was sealed for another name."""
        try:
            packed = AESGCM(self._key(sealed[:SALT_BYTES])).decrypt(NONCE, sealed[SALT_BYTES:], name.encode())
            if not 0 <= zstandard.frame_content_size(packed) <= PLAIN_BYTES_MAX:
                raise Damaged(f"{name} exceeds the maximum size of a repository file")
            return zstandard.ZstdDecompressor().decompress(packed)
        except InvalidTag, ValueError, zstandard.ZstdError:
            raise Damaged(f"{name} is damaged") from None

    def _key(self, salt: bytes) -> bytes:
        return hashlib.blake2b(salt, key=self._seals, digest_size=32).digest()

    def write(self, name: str, data: bytes) -> None:
        """Seals the data and writes it to the file."""
        self.place.write(name, self.seal(name, data))

    def read(self, name: str) -> bytes:
        """:raises Missing: the file does not exist.
        :raises Damaged: the file is corrupt.
        """
        return self.unseal(name, self.place.read(name))

    def write_fields(self, name: str, fields: dict[str, Any]) -> None:  # Any: what JSON carries, as in what follows
        """Writes the fields to the file as JSON."""
        self.write(name, json.dumps(fields, sort_keys=True).encode())

    def read_fields(self, name: str) -> dict[str, Any]:
        """As ``read``."""
        fields = _fields(self.read(name))
        if fields is None:
            raise Damaged(f"{name} is damaged")
        return fields

    # ---- chunks

    def digest(self, data: bytes | bytearray | memoryview) -> bytes:
        """The name of the chunk with that content: a keyed hash, which cannot be computed without the secret."""
        return hashlib.blake2b(data, key=self._names, digest_size=NAME_BYTES).digest()

    def store(self, data: bytes | bytearray | memoryview, *, again: bool = False) -> tuple[bytes, int]:
        """Stores a chunk unless it exists. Returns its name and the number of bytes sent.

        :param again: store it even if its file exists, which may be damaged.
        """
        digest = self.digest(data)
        name = piece_name(digest)
        if not again and self.place.has(name):
            return digest, 0
        sealed = self.seal(name, data)
        self.place.write(name, sealed)
        return digest, len(sealed)

    def load(self, digest: bytes) -> bytes:
        """The content of a chunk.

        :raises Damaged: the chunk is missing or corrupt.
        """
        name = piece_name(digest)
        try:
            data = self.read(name)
        except Missing as error:
            raise Damaged(str(error)) from None
        if self.digest(data) != digest:
            raise Damaged(f"{name} has the content of another chunk")
        return data

    def hidden(self, name: str) -> str:
        """The hash that represents a volume's name in file names."""
        return self.digest(name.encode("utf-8", "surrogateescape")).hex()[:32]


def piece_name(digest: bytes) -> str:
    """The file of a chunk."""
    text = digest.hex()
    return f"{PIECES}/{text[:2]}/{text}"


def _derived(secret: bytes, purpose: bytes) -> bytes:
    return hashlib.blake2b(purpose, key=secret, digest_size=32).digest()


# ---- config and keys

Ask = Callable[[], bytes]


def open_vault(place: Place, ask: Ask | None, *, create: bool = False) -> Vault:
    """Opens the repository.

    :param ask: gives the passphrase; ``None`` if the operator named none.
    :param create: create a repository if the location is empty, encrypted if ``ask`` is given.
    :raises ConfigError: the location is not a backup repository, or has an unknown format version.
    :raises Locked: the passphrase is missing or wrong.
    """
    try:
        config = _fields(place.read(CONFIG))
    except Missing:
        if not create:
            raise NoRepository(f"there are no backups in {place.shown}") from None
        return _create(place, ask)
    if config is None or config.get("format") != FORMAT or not isinstance(config.get("id"), str):
        raise ConfigError(
            f"{place.shown} is not a backup repository: its file {CONFIG!r} is damaged or belongs to another program"
        )
    if config.get("version") not in (VERSION, VERSION_EXTENDED):
        raise ConfigError(
            f"{place.shown} was written by another release (format {config.get('version')}); use that release"
        )
    identity = config["id"]
    if config.get("secret"):
        if ask is not None:
            raise ConfigError(
                f"{place.shown} is not encrypted, and cannot be converted: create a new repository with a passphrase"
            )
        return Vault(place, identity, _octets(config["secret"]))
    if ask is None:
        raise Locked(f"the backups in {place.shown} are encrypted: specify the file that contains the passphrase")
    return Vault(place, identity, _unlock(place, identity, ask())[1])


def current_config(vault: Vault) -> dict[str, Any]:
    """Reads the file ``config`` again.

    :raises PlaceError: it is no longer the repository that was opened, as when its file system was unmounted.
    """
    try:
        config = _fields(vault.place.read(CONFIG))
    except Missing:
        config = None
    if config is None or config.get("id") != vault.identity:
        raise PlaceError(f"{vault.place.shown} was replaced by another repository while this command ran")
    return config


def require_version(vault: Vault, version: int) -> None:
    """Raises the format version if necessary, so that releases that do not know it refuse the repository."""
    config = current_config(vault)
    if config["version"] < version:
        vault.place.write(CONFIG, json.dumps(config | {"version": version}).encode())


def change_passphrase(place: Place, ask: Ask, new: Ask) -> None:
    """Replaces the passphrase of the repository.

    :raises Locked: the old passphrase is wrong.
    """
    vault = open_vault(place, ask)
    old, secret = _unlock(place, vault.identity, ask())
    _lock(place, vault.identity, secret, new())
    place.delete([old])


def _create(place: Place, ask: Ask | None) -> Vault:
    # A first run that failed may have left a key, or a file that it was writing.
    if any(not name.startswith((f"{KEYS}/", f"{INCOMING}/")) for name, _ in place.names("")):
        if place.has(CONFIG):
            return open_vault(place, ask)  # another run was quicker
        raise ConfigError(f"{place.shown} contains files that are not backups: choose an empty location")
    identity, secret = secrets.token_hex(8), secrets.token_bytes(SECRET_BYTES)
    config = {"format": FORMAT, "version": VERSION, "id": identity}
    key = None
    if ask is None:
        config["secret"] = _text(secret)
    else:
        key = _lock(place, identity, secret, ask())
    if place.create(CONFIG, json.dumps(config).encode()):
        return Vault(place, identity, secret)
    if key is not None:
        place.delete([key])
    return open_vault(place, ask)  # another run was quicker


def _lock(place: Place, identity: str, secret: bytes, passphrase: bytes) -> str:
    """Writes a key file that wraps the secret with the passphrase, and returns its name."""
    salt, nonce = secrets.token_bytes(SALT_BYTES), secrets.token_bytes(12)
    wrapped = AESGCM(_stretched(passphrase, salt, ARGON2)).encrypt(nonce, secret, identity.encode())
    fields = {"kdf": "argon2id", **ARGON2, "salt": _text(salt), "nonce": _text(nonce), "secret": _text(wrapped)}
    name = f"{KEYS}/{secrets.token_hex(8)}"
    place.write(name, json.dumps(fields).encode())
    return name


def _unlock(place: Place, identity: str, passphrase: bytes) -> tuple[str, bytes]:
    """The key file that the passphrase opens, and the secret."""
    damaged = []
    for name, _ in sorted(place.names(KEYS)):
        fields = _fields(place.read(name)) or {}
        try:
            if fields["kdf"] != "argon2id" or not all(0 < int(fields[key]) <= most for key, most in ARGON2_MAX.items()):
                raise ValueError
            costs = {cost: int(fields[cost]) for cost in ARGON2}
            key = _stretched(passphrase, _octets(fields["salt"]), costs)
            return name, AESGCM(key).decrypt(_octets(fields["nonce"]), _octets(fields["secret"]), identity.encode())
        except InvalidTag:
            continue
        except KeyError, TypeError, ValueError:
            damaged.append(name)
    if damaged:
        raise Damaged(f"{place.shown}: cannot read {' and '.join(damaged)}; the passphrase may belong to a damaged key")
    raise Locked(f"the passphrase does not open {place.shown}")


def _stretched(passphrase: bytes, salt: bytes, costs: dict[str, int]) -> bytes:
    return Argon2id(
        salt=salt, length=32, iterations=costs["iterations"], memory_cost=costs["memory_cost"], lanes=costs["lanes"]
    ).derive(passphrase)


def _fields(data: bytes) -> dict[str, Any] | None:
    try:
        fields = json.loads(data)
    except ValueError:
        return None
    return fields if isinstance(fields, dict) else None


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _octets(text: Any) -> bytes:  # Any: what JSON carries
    """:raises ConfigError: the text is not base64."""
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, TypeError, ValueError:
        raise ConfigError("a key in the backup repository is damaged") from None
