"""The parser that all plugins use for their options."""

import pytest

from sheepdog.api import ConfigError, PluginOptions, ServerCertificate
from sheepdog.toolkit.options import names_socket


def parse(text, **rules):
    return PluginOptions("demo", text, "use PORT", keys=("queues", "tls-ca", "mode"), flags=["quiet"], **rules)


@pytest.mark.parametrize(
    "text", ["80,queues=2,quiet", " 80 , Queues = 2 ,, QUIET ,\r\n", "80,queues=9,quiet,quiet,queues=+2"]
)
def test_ordinary_variants(text):
    """Blanks, letter case, empty parts and repetitions do not matter."""
    given = parse(text)

    assert (given.address(), given.number("queues", 1, 1, 4), "quiet" in given) == (":80", 2, True)
    assert (given.get("mode"), given.choice("mode", "a", "ab"), given.values("mode")) == (None, "a", ())


@pytest.mark.parametrize("word", ["/run/a=b", "./a=b", "unix:a=b", "http://host/?a=b", "host:1/a=b", "Name"])
def test_a_word_stays_as_it_is(word):
    """Neither a path with an equals sign nor a value is taken for a key."""
    assert parse(f"{word},mode=A=B").words == [word] and parse(f"{word},mode=A=B").get("mode") == "A=B"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("80,password=secret", "unknown demo option 'password'; use PORT$"),
        ("80,81", "unknown demo option '81'"),
        ("80,queues", "queues needs a value"),
        ("80,tls-ca=", "tls-ca needs a value"),
        ("80,quiet=no", "quiet takes no value"),
        ("80,queues=5", "invalid demo queues '5': expected a number from 1 to 4"),
        ("80,queues=٣", "invalid demo queues"),
        pytest.param(f"80,queues={'9' * 5000}", "invalid demo queues", id="long number"),
        pytest.param("9" * 5000, "is not an address", id="long port"),
        ("80,mode=c", "expected a or b"),
        ("80,tls-ca=/ca.pem", "tls-ca needs tls-cert"),
        ("", "is not an address"),
        ("65536", "is not an address"),
        (":80", "names no host"),
        ("::1:80", "an IPv6 address is written"),
    ],
)
def test_refusals(text, message):
    """The message names the cause, and never the value of an unknown key."""
    with pytest.raises(ConfigError, match=message):
        given = parse(text)
        given.address("127.0.0.1")
        given.number("queues", 1, 1, 4)
        given.choice("mode", "a", "ab")
        ServerCertificate.from_options(given)


def test_several_words_and_empty_values():
    """A driver takes a list of servers, which must come before the keys."""
    given = parse("a:1,b:1,tls-ca=", words_max=None, empty_values=True)

    assert (given.words, given.get("tls-ca")) == (["a:1", "b:1"], "")
    with pytest.raises(ConfigError, match="'b:1' must come before the options"):
        parse("a:1,quiet,b:1", words_max=None)


def test_core_sees_the_socket_that_the_plugin_sees():
    """Otherwise core would treat a Unix socket as a TCP port."""
    assert names_socket(" , unix:/run/nbd.sock") and not names_socket("80,volume=unix:a") and not names_socket("")
