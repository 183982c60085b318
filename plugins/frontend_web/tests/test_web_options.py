"""What operators write behind ``--web``."""

import pytest

from sheepdog.api import ConfigError
from sheepdog_frontend_web.options import parse


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("8080", "127.0.0.1:8080"),
        (" 0.0.0.0:8080 ", "0.0.0.0:8080"),
        ("[::1]:0", "[::1]:0"),
        ("sheep.example.org:80", "sheep.example.org:80"),
    ],
)
def test_address(text, address):
    """A port alone is for this host alone."""
    assert parse(text).address == address


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "is not an address"),
        ("http://a:80/", "is not an address"),
        (":8080", r"names no host: use 8080 for loopback only, 0\.0\.0\.0:8080 for all"),
        ("::1:80", r"written \[address\]:port"),
        ("70000", "is not an address"),
        ("9" * 5000, "is not an address"),
        ("80,token=secret", "unknown web option 'token'"),
        ("80,token-file=", "needs a value"),
        ("80,token-file=/nowhere", "cannot read web token file /nowhere"),
        ("80,tls-key=a", "needs tls-cert"),
        ("80,tls-cert=/nowhere", "cannot be used"),
    ],
)
def test_nonsense(text, words):
    """The message names what is wrong, and what to write."""
    with pytest.raises(ConfigError, match=words):
        parse(text)


def test_token(tmp_path):
    """The token is the first line of a file, however it was saved; a short one is refused."""
    path = tmp_path / "token"
    path.write_bytes("\ufeffcorrect horse battery \r\nnote\r\n".encode("utf-16-le"))
    assert parse(f"80, token-file={path} ,name=Sheep.Example.org.").token == "correct horse battery"
    assert parse("80,name=A,name=b").names == ("a", "b")
    path.write_text("short\n")
    with pytest.raises(ConfigError, match="openssl rand"):
        parse(f"80,token-file={path}")
