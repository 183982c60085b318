"""Tables of cases for the three decisions of recovery."""

from dataclasses import replace

import pytest

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer
from sheepdog.daemon.repair.recovery.decide.coverage import covers
from sheepdog.daemon.repair.recovery.decide.newest import AskRing, AskShard, AskUnchanged, Search
from sheepdog.daemon.repair.recovery.decide.validity import can_stand_by, excluded_in, keeps_all, standby_lasts
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.ring import Ring

from .test_records import NODES, ring_of

IDS = dict(zip("abcde", (node.id for node in NODES), strict=True))
SILENT, CORRUPT, LOSSY, REMOVED = (
    None,
    Answer(None, LIVE, corrupt=True),
    Answer(None, 0, lossy=9),
    Answer(None, 0, removed=2),
)
SUSPECT = Answer(b"x", 1, lossy=2, suspect=True)
NO_DISK = Answer(None, 0, lossy=2, awaits_disk=True)

# ---- the newest version


def verdict(epochs, members, versions, *, need=1, removed="", behind="", quiet="", **known):
    """
    :param epochs: the object's nodes in each, from epoch 1 on. They are also the members; ``?`` is an unknown epoch.
    :param versions: by node, the epoch of its only version, or its answer.
    """
    rings = [None if names == "?" else ring_of(map("abcde".index, names)) for names in epochs.split()]
    placed = {id(ring): dict(enumerate(map(IDS.get, names))) for ring, names in zip(rings, epochs.split(), strict=True)}
    now, gone = ring_of(map("abcde".index, members)), {IDS[name].text for name in removed}
    search = Search(len(rings), now, lambda ring: placed[id(ring)], need == 1, need, removed=gone, is_thin=True)
    steps, reply, names = replace(search, **known).steps(), None, {node: name for name, node in IDS.items()}
    try:
        while True:
            if isinstance(question := steps.send(reply), AskRing):
                reply = rings[question.epoch - 1]
            elif isinstance(question, AskUnchanged):
                reply = names[question.node] in quiet
            elif not isinstance(question, AskShard):
                reply = {IDS[name]: len(rings) for name in behind if len(rings) < question.before}
            elif isinstance(reply := versions.get(names[question.node], 0), int):
                reply = Answer(b"x" if reply >= question.epoch else None, reply)
            elif reply is SUSPECT and reply.version < question.epoch:
                reply = replace(reply, content=None)
    except StopIteration as end:
        found = end.value
    outcomes = (
        ("silent", found.silent),
        ("from", len(found.parts) >= need and [node for node, _ in found.sources.values()]),
        ("awaits", found.awaited),
    )
    told = (f"{word} {''.join(sorted(map(names.get, nodes)))}" for word, nodes in outcomes if nodes)
    return next(told, "lost" if found.doubtful else "removed" if found.removed else "none")


CASES = {
    "a live replica": ("ab ab", "ab", {"b": LIVE}, {}, "from b"),
    "an unchanged stale one": ("ab cd", "ac", {"a": 1}, {}, "from a"),
    "the newer of two": ("ab cd ea", "ace", {"a": 1, "c": 2}, {}, "from c"),
    "never written": ("ab cd", "abcd", {}, {}, "none"),
    "all nodes of an epoch are absent": ("ab cd ae", "ae", {"a": 1}, {}, "awaits cd"),
    "one of them was removed": ("ab cd ae", "ae", {"a": 1}, {"removed": "c"}, "awaits d"),
    "all were removed": ("ab cd ae", "ae", {"a": 1}, {"removed": "cd"}, "from a"),
    "removed with the only replicas": ("cd ae", "ae", {}, {"removed": "cd"}, "lost"),
    "a damaged log, and an absent replica": ("ab ac", "ac", {"a": SUSPECT}, {}, "awaits b"),
    "a damaged log, and a removed replica": ("ab ac", "ac", {"a": SUSPECT}, {"removed": "b"}, "from a"),
    "a damaged log, and a better replica": ("ab cd", "abcd", {"a": SUSPECT, "b": 1}, {}, "from b"),
    "a damaged log, and an absent shard": ("abc", "ab", {"a": SUSPECT, "b": 1}, {"need": 2}, "awaits c"),
    "a lost disk proves nothing": ("ab cd", "acd", {"a": 1, "c": LOSSY, "d": LOSSY}, {}, "lost"),
    "an absent disk is awaited": ("ab cd ae", "acde", {"a": 1, "c": NO_DISK, "d": LOSSY}, {}, "awaits c"),
    "also beside a removed node": ("ab cd ae", "ace", {"a": 1, "c": NO_DISK}, {"removed": "d"}, "awaits c"),
    "but not for a later epoch": ("ab ab cd ae", "ace", {"a": 1, "c": NO_DISK}, {}, "from a"),
    "nor does the own one": ("ab cd", "ac", {"a": 1}, {"lacking": (IDS["c"], 2)}, "awaits d"),
    "the own lack proves": ("ab cd", "ac", {"a": 1}, {"lacking": (IDS["c"], 1)}, "from a"),
    "a silent node": ("ab cd", "ac", {"a": 1, "c": SILENT}, {}, "silent c"),
    "a silent node is not needed": ("cd", "cd", {"c": SILENT, "d": LIVE}, {}, "from d"),
    "unless its stale one comes first": ("ab cd", "abc", {"a": SILENT, "b": 1}, {}, "silent a"),
    "a later stale one is not": ("ab cd", "abc", {"a": 1, "b": SILENT}, {}, "from a"),
    "corrupt everywhere": ("cd", "cd", {"c": CORRUPT, "d": CORRUPT}, {}, "lost"),
    "corrupt, and newer than the rest": ("ab cd", "ac", {"a": 1, "c": CORRUPT}, {"removed": "d"}, "lost"),
    "corrupt, and another is absent": ("cd", "c", {"c": CORRUPT}, {}, "awaits d"),
    "a removal wins": ("ab cd", "ac", {"a": 1, "c": REMOVED}, {}, "removed"),
    "stale in this epoch comes last": ("ab", "ab", {"a": 1, "b": LIVE}, {}, "from b"),
    "but it is used": ("ab", "ab", {"a": 1}, {}, "from a"),
    "unless another is silent": ("ab", "ab", {"a": 1, "b": SILENT}, {}, "silent b"),
    "only absent nodes know an epoch": ("ab ? ac ab", "ab", {"a": 1}, {}, "awaits c"),
    "no node knows it": ("ab ? ab", "ab", {"a": 1}, {}, "from a"),
    "handed over in a clean epoch": ("ab ac", "ac", {"a": 1}, {"clean_epoch": 2}, "none"),
    "shards of one epoch": ("abc abc", "bc", {"b": LIVE, "c": LIVE}, {"need": 2}, "from bc"),
    "too few shards": ("abc", "a", {"a": LIVE}, {"need": 2}, "awaits bc"),
    "shards of a former code": ("abc bc ade", "abcde", {"a": 1, "b": 1, "c": 1}, {"need": 2, "first_epoch": 2}, "none"),
    "those that stayed come first": ("abc dbce dea", "abcde", {"a": 1, "b": 1, "c": 1}, {"need": 2}, "from bc"),
    "one that was away is needed": ("abc dbe dea", "abde", {"a": 1, "b": 1}, {"need": 2}, "from ab"),
    "but may lack a kept write": ("abc dbe dea", "abde", {"a": 1, "b": 1}, {"need": 2, "behind": "a"}, "awaits c"),
    "an outdated shard does not fit": ("abc dbe ab", "ab", {"a": 1, "b": LIVE}, {"need": 2}, "awaits de"),
    "unless a record shows no change": ("abc dbe ab", "ab", {"a": 1, "b": LIVE}, {"need": 2, "quiet": "b"}, "from ab"),
    "which proves no lack": ("dbe abc bde", "bde", {"b": 2}, {"need": 2, "quiet": "b"}, "awaits ac"),
    "that no shard has": ("abc de dea", "abcde", {"a": 1, "b": 1}, {"need": 2, "behind": "ab"}, "from ab"),
    "unless an absent one may": ("abc de dea", "abde", {"a": 1, "b": 1}, {"need": 2, "behind": "ab"}, "awaits c"),
}


@pytest.mark.parametrize(("epochs", "members", "versions", "more", "wanted"), CASES.values(), ids=CASES)
def test_newest(epochs, members, versions, more, wanted):
    """The verdict takes no outdated version, and tells an object that is absent for now from one that is lost."""
    assert verdict(epochs, members, versions, **more) == wanted


# ---- the records


@pytest.mark.parametrize(
    ("served", "answered", "redundant", "idle", "wanted"),
    [
        ("a1 b2", "a1 b2", False, "", True),
        ("a1 b2", "a1", True, "", True),
        ("a1 b2", "a1", False, "", False),
        ("a1 b2", "a1", False, "b2", True),
        ("a1 b2 c2", "a1", True, "b2", True),
        ("a1 b2 c2", "a1", False, "b2", False),
        ("a1 b2 c3", "a1", True, "b2", False),
        ("a1 b1", "a1", True, "", False),
        ("a1 b2 c3", "a1 b3", True, "", False),
        ("", "", True, "", False),
    ],
)
def test_coverage(served, answered, redundant, idle, wanted):
    """The records of one zone may be missing, if every change has reached two. A word is a node and its zone."""
    hosts = [[(word[0], int(word[1])) for word in words.split()] for words in (served, answered, idle)]

    assert covers(*hosts[:2], redundant=redundant, idle=next(iter(hosts[2]), None)) == wanted


# ---- a valid shard


@pytest.mark.parametrize(("indexes", "wanted"), [((1, 1), 0), ((1, None, 1), 6), ((2, 1), 5), ((1, "unknown"), 6)])
def test_a_shard_must_have_belonged_here_in_every_epoch(indexes, wanted):
    """The first epoch that excludes it counts."""
    epochs = [(at, None if one == "unknown" else lambda _, one=one: one) for at, one in enumerate(indexes, 5)]

    assert excluded_in(ShardKey(1, 1), epochs) == wanted
    assert excluded_in(ShardKey(1, REPLICA), epochs) == 5


FOUR, CODED = ring_of(range(4)), CopyPolicy.parse("2:1").policy


@pytest.mark.parametrize(
    ("rings", "policy", "wanted"),
    [
        pytest.param([FOUR, ring_of(range(3))], 0, True, id="another node leaves"),
        pytest.param([FOUR, ring_of(range(3))], CODED, False, id="shards change their index"),
        pytest.param([FOUR, ring_of(range(5))], 0, False, id="a node joins"),
        pytest.param([FOUR, Ring(FOUR.nodes)], 0, False, id="a redundancy may have changed"),
        pytest.param([FOUR, ring_of(range(3), vacant=[3])], 0, True, id="another position is vacant"),
        pytest.param([FOUR, ring_of(range(4), vacant=[0])], 0, False, id="the own position is vacant"),
        pytest.param([ring_of(range(3), vacant=[3]), ring_of(range(3))], 0, False, id="the kept ring ends"),
    ],
)
def test_rings_that_take_nothing_away(rings, policy, wanted):
    """Only then may a node skip the check of its store."""
    assert keeps_all(IDS["a"], rings, [policy], frozenset([3])) == wanted


def test_coded_attributes_follow_no_kept_ring():
    """Their shards change places when a node leaves, although those of the data objects stay."""
    rings, policy = [FOUR, ring_of(range(3), vacant=[3])], CopyPolicy.parse("2:2").policy

    assert not keeps_all(IDS["a"], rings, [policy], frozenset([4]))


@pytest.mark.parametrize(
    ("oid", "redundancy", "zones", "wanted"),
    [
        (data_oid(7, 0), "2", 2, True),
        (data_oid(7, 0), "1", 3, False),
        (inode_oid(7), "3", 3, False),
        (data_oid(7, 0), "2:2", 4, True),
        (data_oid(7, 0), "2:2", 3, False),
        (data_oid(7, 0), "2:1", 9, False),
    ],
)
def test_what_can_be_on_standby(oid, redundancy, zones, wanted):
    """Data objects that can spare a shard."""
    kind = CopyPolicy.parse(redundancy)

    assert can_stand_by(oid, kind.copies, kind.policy, zones) == wanted


@pytest.mark.parametrize(
    ("served", "vacant", "wanted"), [(None, [0], True), (None, [], False), ([], [], True), ([], [3], False)]
)
def test_a_standby_lasts_while_the_node_serves_the_same(served, vacant, wanted):
    """Otherwise requests could reach its standby shards."""
    before = None if served is None else ring_of(range(5), served)

    assert standby_lasts(IDS["a"], before, 4, ring_of(range(5), vacant)) == wanted
