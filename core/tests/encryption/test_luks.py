"""The header of encrypted volumes, their keys, and where passphrases come from."""

import hashlib
import json
import random
import sys

import pytest

from sheepdog.encryption import keyslots, library
from sheepdog.encryption.keyslots import WrongPassphrase
from sheepdog.encryption.luks import COPY_BYTES, HEAD_BYTES, Header
from sheepdog.encryption.mark import HEADER_BYTES_MIN, payload_bytes, stored_bytes
from sheepdog.encryption.passphrases import Passphrases
from sheepdog.errors import ConfigError, InvalidParameters

JSON_AT = 4096


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """Passphrases are tried in no time."""
    monkeypatch.setattr(keyslots, "ARGON2_KIB", 64)
    monkeypatch.setattr(keyslots, "ARGON2_PASSES", 1)
    monkeypatch.setattr(keyslots, "STRIPES", 100)


class Disk:
    """The beginning of a volume."""

    def __init__(self, seed=1):
        self.random = random.Random(seed).randbytes
        self.data = bytearray(HEADER_BYTES_MIN)
        self.write(Header.make(b"first", HEADER_BYTES_MIN, self.random)[1])

    def write(self, changes):
        for offset, data in changes:
            self.data[offset : offset + len(data)] = data

    def header(self):
        return Header.read(self.data[:HEAD_BYTES])

    def open(self, passphrase):
        """(slot, key), or ``None``."""
        header = self.header()
        for slot in header.slots():
            offset, length = header.area(slot)
            try:
                return slot, header.open(slot, bytes(self.data[offset : offset + length]), passphrase)
            except WrongPassphrase:
                continue
        return None

    def edit(self, change):
        """The settings are others, with right checksums."""
        for at in (0, COPY_BYTES):
            settings = json.loads(self.data[at + JSON_AT : at + COPY_BYTES].rstrip(b"\0"))
            change(settings)
            text = json.dumps(settings).encode()
            self.data[at + JSON_AT : at + COPY_BYTES] = text.ljust(COPY_BYTES - JSON_AT, b"\0")
            copy = self.data[at : at + COPY_BYTES]
            copy[448:512] = bytes(64)
            self.data[at + 448 : at + 480] = hashlib.sha256(copy).digest()


def test_keys_come_and_go():
    """All passphrases give the same key. One that was removed gives nothing, and its place is used again."""
    disk = Disk()
    _, key = disk.open(b"first")

    for number in range(14):
        disk.write(disk.header().add(b"more %d" % number, key, disk.random))
    with pytest.raises(InvalidParameters, match="15 keys, and no room for more"):
        disk.header().add(b"too many", key, disk.random)
    assert disk.open(b"more 13") == (14, key)

    disk.write(disk.header().remove(0, disk.random))
    assert disk.open(b"first") is None
    disk.write(disk.header().add(b"again", key, disk.random))
    assert disk.open(b"again") == (0, key)


@pytest.mark.parametrize("what", ["add", "remove"])
def test_interrupted_changes(what):
    """Whatever ends a change of the keys, also in the middle of a write, there is a good header with a good key."""
    disk = Disk()
    _, key = disk.open(b"first")
    disk.write(disk.header().add(b"second", key, disk.random))
    before = bytes(disk.data)
    header = disk.header()
    changes = header.add(b"third", key, disk.random) if what == "add" else header.remove(0, disk.random)

    for done in range(len(changes)):
        for part in (0, 2000, 6000):
            disk.data[:] = before
            disk.write(changes[:done])
            offset, data = changes[done]
            disk.write([(offset, data[:part])])
            assert disk.open(b"second") == (1, key), (done, part)


def test_hostile_headers():
    """A guest can write what it likes at the beginning of a plain volume. It costs an error, no memory and no time."""
    with pytest.raises(InvalidParameters, match="takes 4194304 KiB to open"):
        disk = Disk()
        disk.edit(lambda settings: settings["keyslots"]["0"]["kdf"].update(memory=1 << 22))
        disk.open(b"first")
    for change, words in (
        (lambda settings: settings.pop("segments"), "is invalid"),
        (lambda settings: settings["segments"]["0"].update(offset="-4096"), "from -4096 on"),
        (lambda settings: settings["segments"]["0"].update(encryption="aes-cbc-essiv:sha256"), "aes-cbc-essiv"),
        (lambda settings: settings["segments"].update({"1": {}}), "several segments"),
        (lambda settings: settings.update(digests={}), "is invalid"),
    ):
        disk = Disk()
        disk.edit(change)
        with pytest.raises(InvalidParameters, match=words):
            disk.header()
    disk = Disk()
    disk.edit(lambda settings: settings["keyslots"]["0"]["area"].update(offset=str(1 << 40)))
    with pytest.raises(InvalidParameters, match="outside of the header"):
        disk.open(b"first")


def test_sizes():
    """A volume has at least the size that was asked for, in whole sectors."""
    assert stored_bytes(10_000, HEADER_BYTES_MIN) == HEADER_BYTES_MIN + 12_288
    assert payload_bytes(HEADER_BYTES_MIN + 12_288 + 5, HEADER_BYTES_MIN) == 12_288
    assert payload_bytes(4096, HEADER_BYTES_MIN) == 0


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_saved_passphrases(tmp_path, encoding):
    """A passphrase is the same from whatever editor and system it comes."""
    (tmp_path / "vm").write_bytes("  schlüssel\r\nmore\r\n".encode(encoding))
    (tmp_path / "other").write_bytes("schlu\u0308ssel".encode(encoding))

    assert Passphrases(str(tmp_path)).of("vm") == Passphrases(str(tmp_path / "other")).of("any") == "schlüssel".encode()


def test_passphrases_of_commands(tmp_path):
    """The name of the volume is one word of the command, whatever is in it. What goes wrong is said."""
    assert Passphrases("command:printf '%s\\n' 'x {}'").of("a b; `c`") == b"x a b; `c`"
    with pytest.raises(ConfigError, match=r"sh exited with code 3: no such secret"):
        Passphrases("command:sh -c 'echo no such secret >&2; exit 3'").of("vm")
    with pytest.raises(ConfigError, match="the output of true is empty"):
        Passphrases("command:true").of("vm")
    with pytest.raises(ConfigError, match="does not exist: name a file, a directory, or command:PROGRAM"):
        Passphrases("correct horse")
    with pytest.raises(ConfigError, match="no file in"):
        Passphrases(str(tmp_path)).of("../vm")


def test_missing_library(monkeypatch):
    """Without the library the error says how to install it."""
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers", None)

    with pytest.raises(ConfigError, match=r"pip install 'sheepdog-core\[encryption\]'"):
        library.load("ciphers")
