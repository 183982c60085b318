"""What dog does when it cannot read or write a volume's keys."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from clusters import Cluster, MiB

from sheepdog.client import plain
from sheepdog.errors import TransportError
from sheepdog.model.inode import ENCRYPTED, ENCRYPTION_OFFSET, InodeHeader
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.session import Quit
from sheepdog_cli.dog.vdi import key


def test_a_failed_write_promises_nothing(monkeypatch, capsys):
    """The write may have removed the old key before its answer was lost, so the user must keep the new passphrase."""

    def lose_the_answer(*_):
        raise TransportError("the connection has ended")

    header = SimpleNamespace(revision=1, uuid="")
    monkeypatch.setattr(key, "key_lock", lambda *_: nullcontext(lambda: None))
    monkeypatch.setattr(key, "open_inode", lambda *_: None)
    monkeypatch.setattr(key, "header_of", lambda _: header)
    monkeypatch.setattr(plain, "write_changes", lose_the_answer)

    with pytest.raises(Quit):
        key._store(SimpleNamespace(call=None), "secret", header, lambda: [(0, b"keys")])

    assert "Keep all passphrases" in capsys.readouterr().err


@pytest.mark.parametrize("words", [("write", "a"), ("read", "a", "4M", "1")])
def test_an_unreadable_header_makes_no_plain_volume(words):
    """Plaintext would overwrite the keys or the ciphertext, and ciphertext would pass for the volume's data."""
    cluster = Cluster()
    cluster.add_vdi(InodeHeader(name=b"a", vdi_size=8 * MiB, nr_copies=1, block_size_shift=22, vdi_id=9), {0: 9})
    cluster.inodes[9][ENCRYPTION_OFFSET : ENCRYPTION_OFFSET + len(ENCRYPTED)] = ENCRYPTED
    cluster.table[Op.WRITE_OBJ] = lambda header, data: (0, b"", b"")

    outcome = cluster.dog("vdi", *words, stdin=b"plaintext")

    assert (outcome.code, outcome.stdout) == (1, b"")
    assert Op.WRITE_OBJ not in cluster.sheep.opcodes
    assert cluster.dog("vdi", "read", "--encrypted", "a", "4M", "1").stdout == b"\0"
