"""What ``dog vdi key`` says when it cannot write a volume's keys."""

from types import SimpleNamespace

import pytest

from sheepdog.client import plain
from sheepdog.errors import TransportError
from sheepdog_cli.dog.session import Quit
from sheepdog_cli.dog.vdi import key


def test_a_failed_write_promises_nothing(monkeypatch, capsys):
    """The write may have removed the old key before its answer was lost, so the user must keep the new passphrase."""

    def lose_the_answer(*_):
        raise TransportError("the connection has ended")

    header = SimpleNamespace(revision=1)
    monkeypatch.setattr(key, "open_inode", lambda *_: None)
    monkeypatch.setattr(key, "header_of", lambda _: header)
    monkeypatch.setattr(plain, "write_changes", lose_the_answer)

    with pytest.raises(Quit):
        key._store(None, "secret", header, list)

    assert "Keep all passphrases" in capsys.readouterr().err
