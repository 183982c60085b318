"""The token of ``sheep join``: what people do to it on the way is understood, or named."""

from __future__ import annotations

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepdog.errors import ConfigError
from sheepdog_cli.sheep.setup.token import PREFIX, Token, _checksum

TOKEN = Token("raft:10.0.0.1:7100,10.0.0.2:7100", ("10.0.0.1:7000", "[2001:db8::2]:7000"), "a secret")


@pytest.mark.slow
@given(st.builds(Token, st.text(), st.lists(st.text()).map(tuple), st.none() | st.text()))
def test_round_trip(token: Token) -> None:
    """Everything comes through, in letters, digits, - and _ only, which no shell touches."""
    assert Token.parse(str(token)) == token
    assert str(token).replace("-", "").replace("_", "").isalnum()


def test_as_pasted() -> None:
    """Line breaks, blanks, quotes and the words around it do no harm."""
    text = str(TOKEN)
    wrapped = "\n    ".join(text[at : at + 40] for at in range(0, len(text), 40))

    for pasted in (f" {text}\r\n", wrapped, f"'{text}'", f"$ sheep join {text}", f"`{text}`", f"{text}=="):
        assert Token.parse(pasted) == Token.parse(f"{pasted}\n\n'sheep init' prints it again.") == TOKEN


def test_cut() -> None:
    """Wherever it was cut off, the missing end is named."""
    text = str(TOKEN)

    for length in range(len(PREFIX), len(text)):
        with pytest.raises(ConfigError, match="end of the token is missing"):
            Token.parse(text[:length])


def test_mistyped() -> None:
    """A single wrong character anywhere is noticed, and never ends in a traceback."""
    text = str(TOKEN)

    for at in range(len(PREFIX), len(text) - 1):
        for wrong in "A_":
            if text[at] != wrong:
                with pytest.raises(ConfigError, match=r"damaged|end of the token is missing"):
                    Token.parse(text[:at] + wrong + text[at + 1 :])


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "not a token.*show-token"),
        ("10.0.0.1:7000", "not a token"),
        (f"{str(TOKEN)[:30]}…", "cannot contain '…'"),
        (f"{TOKEN}AAAA", "extra character"),
    ],
)
def test_something_else(text: str, words: str) -> None:
    """What is no token at all is told so, with the way to one."""
    with pytest.raises(ConfigError, match=words):
        Token.parse(text)


def test_of_a_newer_release() -> None:
    """What this release does not know could matter: it is refused."""
    import base64

    payload = cbor2.dumps({"cluster": "raft:a:1", "members": [], "ticket": b"x"})
    told = len(payload).to_bytes(2, "big") + payload
    text = PREFIX + base64.urlsafe_b64encode(told + _checksum(told)).decode()

    with pytest.raises(ConfigError, match=r"newer release \(ticket\)"):
        Token.parse(text)


def test_keeps_its_secret() -> None:
    """A traceback or a log that shows the token as an object does not show the secret."""
    assert "a secret" not in repr(TOKEN)
