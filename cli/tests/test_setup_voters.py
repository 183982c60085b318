"""How the Raft voters follow the number of hosts."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from sheepdog.errors import ConfigError
from sheepdog.model.electorate import Electorate
from sheepdog.model.policy import CopyPolicy
from sheepdog_cli.dog.session import Quit
from sheepdog_cli.sheep.setup import command, files, host, sheep, voters, zones
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.token import Token

SHEEP = [f"127.0.0.{number}:7000" for number in (1, 2, 3)]
RAFT = [f"127.0.0.{number}:7100" for number in (1, 2, 3)]


def settled(voters: str, living: str) -> tuple[str, int]:
    """Who votes in the end, and how many changes that took; each host is a letter."""
    found, changes = Electorate(tuple(voters), tuple(living)), 0
    while (wanted := found.next_change()) is not None:
        old, new = wanted
        assert new in found.living and new not in found.voters and changes < 10
        found = Electorate((*(voter for voter in found.voters if voter != old), new), found.living)
        changes += 1
    return "".join(sorted(found.voters)), changes


@pytest.mark.parametrize(
    ("voters", "living", "then", "changes"),
    [
        ("a", "a", "a", 0),
        ("a", "ab", "a", 0),  # two voters would be lost with either
        ("a", "abc", "abc", 2),
        ("ab", "abc", "abc", 1),  # interrupted between the two
        ("abc", "abcd", "abc", 0),
        ("abc", "abcde", "abcde", 2),
        ("abcde", "abcdefg", "abcde", 0),
        ("abc", "bcd", "bcd", 1),  # a is lost
        ("abc", "ab", "abc", 0),  # no other host can replace c
        ("abcde", "bcdefg", "bcdef", 1),
    ],
)
def test_grows(voters: str, living: str, then: str, changes: int) -> None:
    """Of three hosts any one may fail, of five any two; a lost voter has its place taken by a host that is there."""
    assert settled(voters, living) == (then, changes)


@pytest.mark.parametrize("hosts", range(1, 7))
def test_spreads_over_zones(hosts: int) -> None:
    """In whatever order hosts of four racks join, three racks or more keep the quorum without any one of them."""
    names = "abcdefg"[:hosts]
    for racks in itertools.product(range(4), repeat=hosts - 1):
        found = Electorate(("a",), ("a",))
        for count in range(1, hosts + 1):
            found = Electorate(found.voters, tuple(names[:count]), dict(zip(names[:count], (0, *racks), strict=False)))
            for _ in range(voters.ATTEMPTS_MAX):
                if change := found.next_change():
                    kept = [voter for voter in found.voters if voter not in change]
                    found = replace(found, voters=(*kept, change[1]))
            assert found.next_change() is None and len(found.voters) in (1, 3, 5)
        sizes = Counter(found.zones.values())
        if len(sizes) >= 3:
            assert max(Counter(found.zones[voter] for voter in found.voters).values()) < len(found.voters) / 2
            assert len(found.voters) == (5 if sum(min(size, 2) for size in sizes.values()) >= 5 else 3)
        else:
            assert len(found.voters) == min(5, hosts - 1 + hosts % 2)


@pytest.mark.parametrize(("voters", "losses"), [("a", 0), ("ab", 0), ("abc", 1), ("abcde", 2)])
def test_losses(voters: str, losses: int) -> None:
    """What an operator is told that may fail."""
    assert Electorate(tuple(voters), tuple(voters)).losses == losses


class BusyCluster:
    """Three hosts with one voter, as ``sheep join`` on the third one sees them. Time passes only while that waits."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.admitted_s = 0.0  # until then the joining sheep lists no members
        self.silent_until_s = 0.0  # the second host does not answer until then
        self.refusals = 0
        self.zones, self.default, self.used = (1, 2, 3), "3", ()
        self.ignores_changes = False
        self.voters = RAFT[:1]
        self.address, self.nodes = SHEEP[2], ()

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def load_nodes(self) -> None:
        ids = [SimpleNamespace(host=address.partition(":")[0], port=7000) for address in SHEEP]
        self.nodes = [
            SimpleNamespace(id=one, zone=zone, vnodes=128)
            for zone, one in zip(self.zones, ids, strict=True)
            if self.now_s >= self.admitted_s
        ]

    def close(self) -> None:
        pass

    def driver(self, address: str) -> dict | None:
        if address == SHEEP[1] and self.now_s < self.silent_until_s:
            return None
        return {"status": {"voters": ",".join(self.voters), "answers_at": RAFT[SHEEP.index(address)]}}

    def change(self, _session: object, old: str | None, new: str) -> None:
        assert old is None, "nobody is lost"
        if self.refusals:
            self.refusals -= 1
            raise Quit(2)
        if not self.ignores_changes:
            self.voters = [*self.voters, new]


@pytest.fixture
def cluster(tmp_path, monkeypatch) -> BusyCluster:
    """The sheep of the third host runs, and ``sheep join`` has not finished there."""
    made, parse = BusyCluster(), CopyPolicy.parse
    monkeypatch.setattr(sheep, "time", SimpleNamespace(monotonic=lambda: made.now_s, sleep=made.sleep))
    monkeypatch.setattr(sheep, "health", lambda _: {})
    monkeypatch.setattr(sheep, "driver", made.driver)
    monkeypatch.setattr(voters, "change", made.change)
    monkeypatch.setattr(zones, "redundancies", lambda _: (parse(made.default), set(map(parse, made.used))))
    monkeypatch.setattr(host, "Session", lambda *_: made)
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
    (tmp_path / "sheep.toml").write_text(Settings(f"raft:{RAFT[0]}", "127.0.0.3", 7000, str(tmp_path)).text("join"))
    return made


def join() -> int:
    return command.main(["join", "--no-service", str(Token(f"raft:{RAFT[0]}", (SHEEP[0],), "secret", None))])


@pytest.mark.parametrize("trouble", [{}, {"admitted_s": 30}, {"silent_until_s": 30}, {"refusals": 2}], ids=str)
def test_join_waits(cluster: BusyCluster, capsys, trouble: dict) -> None:
    """On a busy cluster the third host still ends with three voters, and says so."""
    vars(cluster).update(trouble)

    assert (join(), cluster.voters) == (0, RAFT)
    assert "The cluster has 3 hosts. It tolerates the failure of 1 host." in capsys.readouterr().out


@pytest.mark.parametrize(
    "placement", [{"zones": (1, 1, 1)}, {"default": "1"}, {"used": ("3", "1")}, {"default": "4:2"}], ids=str
)
def test_join_counts_the_zones(cluster: BusyCluster, capsys, placement: dict) -> None:
    """Three voters promise nothing if some data would not survive the loss of a host."""
    vars(cluster).update(placement)

    assert join() == 0
    said = capsys.readouterr().out
    assert "does not survive the loss of a host" in said and "tolerates" not in said


@pytest.mark.parametrize(
    ("trouble", "said"),
    [
        ({"admitted_s": 1000}, "has not admitted the sheep at 127.0.0.3:7000"),
        ({"silent_until_s": 1000}, "no answer from 127.0.0.2:7000"),
        ({"refusals": 1000}, "127.0.0.2:7100 cannot be made a voter"),
        ({"ignores_changes": True}, "127.0.0.2:7100 cannot be made a voter"),
    ],
)
def test_join_fails_and_resumes(cluster: BusyCluster, tmp_path, capsys, trouble: dict, said: str) -> None:
    """``sheep join`` reports no success that it could not check, and the same command finishes the job later."""
    vars(cluster).update(trouble)
    code = join()
    out, err = capsys.readouterr()
    assert code == 1 and said in err and "The cluster has" not in out

    vars(cluster).update(dict.fromkeys(trouble, 0))

    assert (join(), cluster.voters) == (0, RAFT)
    assert files.read(str(tmp_path / "sheep.toml"))[1] == ""


def test_members_must_agree(cluster: BusyCluster, monkeypatch) -> None:
    """No voter is changed on the word of a member that lags behind."""
    monkeypatch.setattr(sheep, "driver", lambda address: {"status": {"voters": RAFT[SHEEP.index(address)]}})

    with pytest.raises(ConfigError, match="do not agree on the voters"):
        voters.balance(cluster)
