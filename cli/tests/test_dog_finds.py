"""Which sheep dog talks to when it is not told: the one that the configuration of this host describes."""

from __future__ import annotations

import pytest
from replay import run_dog

from sheepdog.client.connection import ConnectError
from sheepdog_cli import places


@pytest.fixture
def contacted(monkeypatch, tmp_path):
    """Writes the configuration, runs dog with the words, and returns the address that it tried."""

    def contacted(text, *words):
        path = tmp_path / "sheep.toml"
        path.write_text(text)
        monkeypatch.setenv("SHEEPDOG_CONFIG", str(path))
        asked = []

        def connect(address):
            asked.append(address)
            raise ConnectError("nobody")

        outcome = run_dog(("node", "list", *words), connect=connect)
        return asked[0], outcome.stderr

    return contacted


STORAGE = 'cluster = "local"\nbindaddr = "10.0.0.5"\n'


@pytest.mark.parametrize(
    ("text", "words", "address"),
    [
        (STORAGE, (), "10.0.0.5:7000"),
        (STORAGE + "port = 7005\n", (), "10.0.0.5:7005"),
        (STORAGE + "port = 7005\n", ("-p", "7005"), "10.0.0.5:7005"),
        (STORAGE + "port = 7005\n", ("-p", "7001"), "127.0.0.1:7001"),
        (STORAGE, ("-p", "7000"), "10.0.0.5:7000"),
        (STORAGE, ("-a", "10.0.0.6"), "10.0.0.6:7000"),
        ("port = 7005\n", (), "127.0.0.1:7005"),
        ("", (), "127.0.0.1:7000"),
        ('bindaddr = "2001:db8::5"\n', (), "[2001:db8::5]:7000"),
    ],
)
def test_finds(contacted, text, words, address) -> None:
    """The sheep of this host is asked, unless the options mean another one."""
    assert contacted(text, *words)[0] == address


def test_environment_first(contacted, monkeypatch) -> None:
    """Who sets the variables means it."""
    monkeypatch.setenv("SHEEPDOG_DOG_ADDR", "10.0.0.7")

    assert contacted(STORAGE)[0] == "10.0.0.7:7000"


def test_own_first(contacted, monkeypatch, tmp_path) -> None:
    """A user's own sheep comes before that of the host."""
    contacted(STORAGE)  # which is the file of the host from here on
    monkeypatch.delenv("SHEEPDOG_CONFIG")
    monkeypatch.setattr(places, "SYSTEM_CONFIG", str(tmp_path / "sheep.toml"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "own"))
    host = places.local_sheep()
    (tmp_path / "own" / "sheepdog").mkdir(parents=True)
    (tmp_path / "own" / "sheepdog" / "sheep.toml").write_text("port = 7009\n")

    assert (host, places.local_sheep()) == (("10.0.0.5", None), (None, 7009))


def test_not_understood(contacted) -> None:
    """A damaged configuration is named, and dog asks where it always did."""
    address, said = contacted("bindaddr = 10.0.0.5\n")

    assert address == "127.0.0.1:7000"
    assert "sheep.toml:1: " in said
