"""Certificates under a wrong clock, under strict verification, and from earlier releases."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("cryptography")

from cryptography import x509

from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit.pki.authority import Authority, names_in
from sheepdog.toolkit.pki.credentials import DAY_S, Credentials
from sheepdog.toolkit.pki.rotation import rotate

SetClock = Callable[[float], None]


@pytest.fixture
def set_clock(monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """Moves our clock so many days off. OpenSSL keeps the right time, as the other hosts do."""
    right = time.time
    return lambda days: monkeypatch.setattr(time, "time", lambda: right() + days * DAY_S)


@pytest.fixture
def authority(tmp_path: Path) -> str:
    Authority.new().write(str(tmp_path / "authority.pem"))
    return str(tmp_path / "authority.pem")


def issue(authority: str, name: str) -> str:
    path = Path(authority).with_name(f"{name}.pem")
    path.write_text(Authority.read(authority).issue(Identity(Role.NODE, name)))
    return str(path)


def handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    """:raises ssl.SSLError: one side refuses the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    waiting = [client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)]
    while waiting:
        end = waiting.pop(0)
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            waiting.append(end)


def connect_both_ways(one: Credentials, other: Credentials) -> None:
    handshake(one.client(), other.server())
    handshake(other.client(), one.server())


@pytest.mark.parametrize("restart", [True, False], ids=["restarted", "running"])
@pytest.mark.parametrize("days", [400, 340, 8000, -2, -400, -20000])
def test_wrong_clock(authority: str, set_clock: SetClock, days: int, restart: bool) -> None:
    """After one start under a wrong clock, a host is accepted again as soon as its clock is right."""
    path = issue(authority, "node")
    set_clock(days)
    node = Credentials(path, renew=authority)
    set_clock(0)
    if restart:
        node = Credentials(path, renew=authority)

    connect_both_ways(node, Credentials(issue(authority, "peer")))
    assert 360 * DAY_S < node.ends_s - time.time() < 366 * DAY_S


def test_wrong_clock_without_renewal(authority: str, set_clock: SetClock, caplog: pytest.LogCaptureFixture) -> None:
    """A program that cannot renew its certificate names the clock as a possible cause."""
    path = issue(authority, "node")
    set_clock(-400)
    Credentials(path)
    set_clock(400)

    assert "is not valid before" in caplog.text and "set the clock" in caplog.text
    with pytest.raises(ConfigError, match=r"expired on .*, and the clock of this host says"):
        Credentials(path)


def test_failed_renewal(authority: str, set_clock: SetClock, caplog: pytest.LogCaptureFixture) -> None:
    """A renewal that failed is not tried again for every connection."""
    path = issue(authority, "node")
    set_clock(340)
    node = Credentials(path, renew=authority + ".missing")
    node.refresh()

    assert caplog.text.count("cannot be renewed") == 1


def test_strict_verification(authority: str) -> None:
    """Certificates pass the verification that the default context makes from Python 3.13 on."""
    contexts = Credentials(issue(authority, "one")).client(), Credentials(issue(authority, "two")).server()
    for context in contexts:
        context.verify_flags |= ssl.VERIFY_X509_STRICT

    handshake(*contexts)


def test_certificates_without_key_identifiers(authority: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Certificates of version 1.1.0 work beside new ones, and can be renewed."""
    add = x509.CertificateBuilder.add_extension

    def add_as_released(builder, extension, critical):
        left_out = isinstance(extension, x509.SubjectKeyIdentifier | x509.AuthorityKeyIdentifier)
        return builder if left_out else add(builder, extension, critical)

    with monkeypatch.context() as released:
        released.setattr(x509.CertificateBuilder, "add_extension", add_as_released)
        old, renewed = issue(authority, "old"), issue(authority, "renewed")
    Authority.read(authority).renew(renewed)

    for other in (old, renewed, issue(authority, "new")):
        connect_both_ways(Credentials(old), Credentials(other))


def test_withdrawn_authority_stays_out(authority: str, set_clock: SetClock, caplog: pytest.LogCaptureFixture) -> None:
    """After a change of the authority by hand, the old one that ``renew`` still names renews nothing."""
    new = Authority.new()
    path = Path(authority).with_name("node.pem")
    path.write_text(new.issue(Identity(Role.NODE, "node")))
    node = Credentials(str(path), renew=authority)

    set_clock(350)
    node.refresh()

    assert node.issuer == new.name and path.read_text().count("BEGIN CERTIFICATE") == 2
    assert "is not the authority that issued it" in caplog.text


def test_rotation_of_separate_files(authority: str, tmp_path: Path) -> None:
    """A rotation can be repeated step by step, updates a file of authorities, and leaves foreign certificates alone."""
    old, new, foreign = Authority.read(authority), Authority.new(), Authority.new()
    node, trusted, other = issue(authority, "node"), tmp_path / "ca.pem", tmp_path / "other.pem"
    trusted.write_text(old.certificate + foreign.certificate)
    other.write_text(before := foreign.issue(Identity(Role.NODE, "other")))
    files = [(node, node, str(trusted)), (str(other),) * 3]

    for step in ("accept", "accept", "use", "accept", "use", "retire", "retire"):
        rotate(step, new, [old.name], files, authority)
        assert Credentials(*files[0]).issuer in (old.name, new.name)

    assert [name for name, _ in names_in(trusted.read_text())] == [foreign.name, new.name]
    assert Credentials(node).issuer == Authority.read(authority).name == new.name
    assert other.read_text() == before
    with pytest.raises(ConfigError, match="in a separate file"):
        rotate("accept", old, [new.name], [(node, "key.pem", node)], "")
