"""``dog cluster certificate``, and which certificate dog shows to whom."""

from __future__ import annotations

import json
import os
import socket

import pytest

from sheepdog.client.connection import ConnectError
from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.toolkit.pki.credentials import Credentials
from sheepdog.toolkit.textfiles import write_text
from sheepdog_cli import reach
from sheepdog_cli.dog.classic import run
from sheepdog_cli.sheep.setup import certificates, files
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.token import Token

CERTIFICATE = ("cluster", "certificate")


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    """A host of its own, whose configuration is in the present directory."""
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
    monkeypatch.delenv(reach.VARIABLE, raising=False)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def dog(*words):
    return run(["dog", *words])


def test_one_of_each(place, capsys):
    """The authority makes certificates of every role, which say whose they are; only their owner can read them."""
    assert dog(*CERTIFICATE, "authority") == 0
    assert dog(*CERTIFICATE, "node", "--name", "n1", "--days", "30") == 0
    assert dog(*CERTIFICATE, "administrator", "alice.pem") == 0
    assert dog(*CERTIFICATE, "client", "web.pem", "web 1", "db") == 0
    capsys.readouterr()

    assert dog(*CERTIFICATE, "show", "--json", "node.pem", "alice.pem", "web.pem") == 0

    shown = json.loads(capsys.readouterr().out)
    assert [(row["role"], row["name"], row["vdis"]) for row in shown] == [
        ("node", "n1", []),
        ("administrator", "alice", []),
        ("client", "web", ["db", "web 1"]),
    ]
    assert {path.stat().st_mode & 0o777 for path in place.glob("*.pem")} == {0o600}


def test_renew(place, capsys):
    """A renewed certificate is another one for the same, and valid for as long again."""
    dog(*CERTIFICATE, "authority")
    dog(*CERTIFICATE, "client", "web.pem", "web", "--days", "7")
    before, then = (place / "web.pem").read_text(), Credentials("web.pem")

    assert dog(*CERTIFICATE, "renew", "web.pem") == 0

    now = Credentials("web.pem")
    assert (place / "web.pem").read_text() != before
    assert now.identity == then.identity
    assert abs(now.ends_s - then.ends_s) < 60


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("node", "node.pem"), 3, "node.pem exists already"),
        (("authority",), 3, "authority.pem exists already"),
        (("client", "c.pem"), 64, "Specify the volumes"),
        (("node", "n.pem", "web"), 64, ""),
        (("node", "n.pem", "--days", "0"), 64, "Invalid --days '0': a number from 1 to 7300"),
        (("node", "n.pem", "--name", "x" * 65), 1, "1 to 64 characters, not 65"),
        (("node", "n.pem", "--authority", "nix"), 1, "The certificate authority nix does not exist"),
        (("node", "n.pem", "--authority", "node.pem"), 1, "the key in node.pem is not that of an authority"),
        (("renew", "authority.pem"), 1, "there is no certificate of a cluster in authority.pem"),
        (("show", "nix"), 1, "cannot read the certificate file nix"),
        (("show",), 64, "this host has no sheep with a certificate"),
    ],
)
def test_refused(place, capsys, words, code, said):
    """The cause is named, and no file changes."""
    dog(*CERTIFICATE, "authority")
    dog(*CERTIFICATE, "node", "node.pem")
    before = {path.name: path.read_text() for path in place.iterdir()}
    capsys.readouterr()

    assert dog(*CERTIFICATE, *words) == code
    assert said in capsys.readouterr().err
    assert {path.name: path.read_text() for path in place.iterdir()} == before


def test_files_as_people_save_them(place):
    """Other encodings, line ends and names of files change nothing."""
    text = Authority.new().issue(Identity(Role.NODE, "Jörg"))
    for name, data in {
        "dos.pem": text.replace("\n", "\r\n").encode(),
        "mark.pem": b"\xef\xbb\xbf" + text.encode(),
        "wide ä.pem": text.encode("utf-16"),
        "words.pem": b"Certificate of J\xc3\xb6rg:\n\n" + text.encode(),
    }.items():
        (place / name).write_bytes(data)

        assert Credentials(name).identity == Identity(Role.NODE, "Jörg"), name


def test_ran_out(place):
    """A certificate that cannot be used any more says since when, and what to do; with the authority at hand it is
    renewed instead."""
    authority = Authority.new()
    write_text("old.pem", authority.issue(Identity(Role.NODE, "n"), 0), mode=0o600)
    authority.write("authority.pem")

    with pytest.raises(ConfigError, match=r"old.pem expired on 20\d\d-.*: dog cluster certificate renew old.pem"):
        Credentials("old.pem")

    assert Credentials("old.pem", renew="authority.pem").identity == Identity(Role.NODE, "n")


def test_another_authority(place):
    """While a cluster changes its authority, certificates of both are believed by those that have heard of both."""
    old, new = Authority.new(), Authority.new()
    for name in ("a.pem", "b.pem"):
        write_text(name, old.issue(Identity(Role.NODE, name)) + new.certificate, mode=0o600)

    new.renew("a.pem")

    a, b = (Credentials(name) for name in ("a.pem", "b.pem"))
    for server, client in ((a, b), (b, a)):
        here, there = socket.socketpair()
        with here, there:
            import threading

            serving = threading.Thread(target=lambda: server.server().wrap_socket(here, server_side=True).close())  # noqa: B023
            serving.start()
            with client.client().wrap_socket(there) as stream:
                assert Identity.of(stream.getpeercert()).name == os.path.basename(server.certificate)
            serving.join()


# ---- which one is shown


def test_named(place):
    """What the option names outweighs the environment; an empty name means none."""
    write_text("a.pem", Authority.new().issue(Identity(Role.ADMINISTRATOR, "a")), mode=0o600)

    assert reach.opener("") is reach.open_socket
    assert reach.opener("a.pem") is not reach.open_socket
    with pytest.raises(ConfigError, match="cannot read the certificate file nix"):
        reach.opener("nix")


def test_own_sheep_is_shown_none(place):
    """The sheep of this host is reached without TLS, so a user who cannot read its certificate does not need it."""
    (place / "sheep.toml").write_text('transport = "tls:cert=./nix.pem"\n')
    with socket.create_server(("127.0.0.1", 0)) as server:
        with reach.opener()(f"127.0.0.1:{server.getsockname()[1]}") as stream:
            assert type(stream) is socket.socket


def test_no_tls_there(place):
    """Who does not speak TLS is named."""
    write_text("a.pem", Authority.new().issue(Identity(Role.ADMINISTRATOR, "a")), mode=0o600)
    with socket.create_server(("127.0.0.1", 0)) as server:
        import threading

        threading.Thread(target=lambda: server.accept()[0].close()).start()
        with pytest.raises(ConnectError, match="it does not speak TLS"):
            reach.opener("a.pem")(f"127.0.0.1:{server.getsockname()[1]}")


# ---- sheep init and sheep join


def test_joining(place):
    """What the token brings makes a certificate that the first host believes. The key of no certificate travels."""
    config = str(place / "one" / "sheep.toml")
    authority = certificates.new_authority()
    transport = certificates.store(config, authority)
    settings = Settings("raft:x:1", "10.0.0.1", 7000, "/srv", transport=transport)
    write_text(config, settings.text())
    token = str(Token("raft:x:1", ("10.0.0.1:7000",), "secret", authority.secret))

    joined = certificates.store(str(place / "two" / "sheep.toml"), certificates.of_token(Token.parse(token).authority))

    assert files.read(config) == (settings, "")
    assert joined == f"tls:cert={place}/two/node.pem,renew={place}/two/authority.pem"
    theirs = Credentials(str(place / "two" / "node.pem"), authority=str(place / "one" / "node.pem"))
    assert theirs.identity is not None and theirs.identity.role is Role.NODE
    with pytest.raises(ConfigError, match="is the certificate authority of another cluster"):
        certificates.store(config, certificates.new_authority())
