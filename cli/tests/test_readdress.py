"""What ``sheep readdress`` makes of its words, and of a configuration."""

import tomllib

import pytest

from sheepdog.errors import ConfigError
from sheepdog_cli.sheep.setup import moves
from sheepdog_cli.sheep.setup.readdress import _with_voters

CONFIG = """\
# the operator's remark
cluster = "raft:10.0.0.2:7100,password-file=/etc/secret"
bindaddr = "10.0.0.1"
myaddr = '10.0.0.1'   # and another
nbd = [
  "10.0.0.1:10809",
  "10.0.0.11:10809,tls-cert=/etc/10.0.0.1.pem",
]
traces = "http://10.0.0.1:4318"
directory = "/srv/10.0.0.1"

[ioaddr]
host = "10.0.0.1"
"""


@pytest.mark.parametrize(("new", "before_port"), [("10.1.0.1", "10.1.0.1"), ("fd00::1", "[fd00::1]")])
def test_only_addresses_change(new, before_port):
    """Paths, longer addresses and remarks stay, new settings come before the first table, and the way back works."""
    text = moves.edited(CONFIG, {"10.0.0.1": new}, {"cluster": "raft:x:1", "zone": 5})

    assert tomllib.loads(text) == {
        "cluster": "raft:x:1", "bindaddr": new, "myaddr": new, "traces": f"http://{before_port}:4318", "zone": 5,
        "nbd": [f"{before_port}:10809", "10.0.0.11:10809,tls-cert=/etc/10.0.0.1.pem"], "directory": "/srv/10.0.0.1",
        "ioaddr": {"host": new},
    }  # fmt: skip
    assert "# the operator's remark" in text and "# and another" in text
    back = tomllib.loads(moves.edited(text, {new: "10.0.0.1"}, {}))
    assert back == tomllib.loads(CONFIG) | {"cluster": "raft:x:1", "zone": 5}


@pytest.mark.parametrize(
    ("words", "earlier", "found"),
    [
        ("10.1.0.2", {}, {"10.0.0.2": "10.1.0.2"}),
        ("10.0.0.1=[FD00::01],10.0.0.2=10.0.0.2", {}, {"10.0.0.1": "fd00::1"}),
        ("10.0.0.2", {"10.0.0.1": "10.0.0.2"}, {"10.0.0.1": "10.0.0.2"}),
        ("10.0.0.3", {"10.0.0.1": "10.0.0.2"}, {"10.0.0.1": "10.0.0.3", "10.0.0.2": "10.0.0.3"}),
        ("10.0.0.1", {"10.0.0.1": "10.0.0.2"}, {"10.0.0.2": "10.0.0.1"}),
    ],
)
def test_moves(words, earlier, found):
    """A second run repeats, corrects or undoes an interrupted one, which a third can still read."""
    assert moves.parse(words.split(), "10.0.0.2", earlier) == found
    assert moves.of_words(moves.words_of(found)) == found


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("10.0.0.1=10.0.0.2 10.0.0.2=10.0.0.1", "in two steps"),
        ("10.0.0.1=10.0.0.9 10.0.0.2=10.0.0.9", "the same new address"),
        ("10.0.0.8 10.0.0.9", "two new addresses"),
        ("10.0.0.1=", "is not an address"),
    ],
)
def test_contradictions(words, said):
    """They are refused before anything changes."""
    with pytest.raises(ConfigError, match=said):
        moves.parse(words.split(), "10.0.0.2", {})


@pytest.mark.parametrize(
    ("spec", "voters", "found"),
    [
        ("raft:a:1,timeout=2000,self=none,listen=a:1", "A:1", "raft:A:1,timeout=2000,self=none,listen=A:1"),
        ("raft:a:1,self=none,listen=a:1", "A:1 B:1 C:1", "raft:B:1,C:1,self=none,listen=A:1"),
        ("raft:b:1,c:1", "A:1 B:1 C:1", "raft:B:1,C:1"),
        ("raft:a:2,b:1,c:1", "A:2 B:1 C:1", "raft:B:1,C:1,self=none,listen=A:2"),
        ("raft:b:1,self=none", "B:1", "raft:B:1,self=none"),
    ],
)
def test_a_host_never_lists_itself_as_a_voter(spec, voters, found):
    """With an empty directory it would begin a second cluster. A gateway stays without a Raft address."""
    assert _with_voters(spec, voters.split(), "A", {"a": "A"}) == found
