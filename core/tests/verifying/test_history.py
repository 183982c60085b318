"""The checker finds each kind of wrong history, and accepts what a correct disk may do."""

import random

import pytest
from tests.support.verifying.guest import Guest
from tests.support.verifying.history import DISAGREEMENT, LATE_WRITE, STALE_READ, UNKNOWN_DATA, History

BLOCK = 4096


def play(story):
    """Plays a story of one block, and returns the rule that it breaks, if any.

    ``a1`` is write 1 of guest a, and ``a0`` writes zeros; ``t0`` is a trim. ``(a1`` only begins it; then ``a1)``
    acknowledges it, and ``a1!`` fails it. ``=1`` is a read that returns 1, and ``=12`` a torn one. ``[`` and ``]``
    are the start and end of a snapshot or a slow read, and ``s1`` is what it holds. At ``ok`` the disk is healthy.
    """
    history, pending, window = History(), {}, []
    try:
        for word in story.split():
            name = word.strip("()!")
            if word == "ok":
                history.settle(history.now())
            elif word in "[]":
                window.append(history.now())
            elif word[0] in "=s":
                history.check(0, set(map(int, word[1:])), *(window if word[0] == "s" else [history.now()]))
            else:
                if word[-1] not in ")!":
                    pending[name] = history.begin(0, int(name[1]), guest=name[0], advisory=name[0] == "t")
                if word[0] != "(":
                    (history.failed if word[-1] == "!" else history.acknowledged)(pending[name])
    except AssertionError as error:
        return str(error).partition(":")[0]
    return None


STORIES = {
    "new volume": ("=0", None),
    "last write": ("a1 a2 =2", None),
    "reads during a write": ("a1 (a2 =2 =1 =12 a2) =2", None),
    "overlapping writes": ("(a1 (b2 a1) b2) =1 =1", None),
    "slow read": ("a1 [ a2 =2 ] s1", None),
    "trim that does nothing": ("a1 t0 =1", None),
    "trim that flickers": ("a1 t0 =0 =1 =0", None),
    "failed write flickers": ("a1 (a2 a2! =2 =1 ok =2", None),
    "failed write vanishes": ("a1 (a2 a2! =2 ok =1", None),
    "failed write lands late": ("(a1 a1! b2 =1", None),
    "lost write": ("a1 a2 =1", STALE_READ),
    "lost first write": ("a1 =0", STALE_READ),
    "lost zeros": ("a1 a0 =1", STALE_READ),
    "late trim": ("t0 a1 =0", STALE_READ),
    "stale shard": ("a1 a2 =12", STALE_READ),
    "stale snapshot": ("a1 a2 [ ] s1", STALE_READ),
    "failed write returns": ("(a1 a1! ok b2 =1", STALE_READ),
    "data from nowhere": ("a1 =17", UNKNOWN_DATA),
    "write after a snapshot": ("[ ] a1 s1", UNKNOWN_DATA),
    "divergent replicas": ("(a1 (b2 a1) b2) =1 =2", DISAGREEMENT),
    "divergent zeros": ("(a1 (b0 a1) b0) =0 =1", DISAGREEMENT),
    "divergent snapshot": ("(a1 (b2 a1) b2) [ ] =1 s2", DISAGREEMENT),
    "read that goes back": ("(a1 (b2 a1) =2 b2) =1", DISAGREEMENT),
    "divergent after a failed write": ("a1 (a2 a2! ok =2 =1", DISAGREEMENT),
    "failed write appears when healthy": ("a1 (a2 a2! ok =1 =2", DISAGREEMENT),
    "unfenced write": ("(a1 a1! a2 =1", LATE_WRITE),
    "unfenced zeros": ("a1 (a0 a0! a2 =0", LATE_WRITE),
}


@pytest.mark.parametrize("name", STORIES)
def test_stories(name):
    """A correct history passes. A wrong one fails at its last read, by the rule that it breaks."""
    story, rule = STORIES[name]

    assert (play(story.rpartition(" ")[0]), play(story)) == (None, rule)


def test_linearizable_histories():
    """Overlapping requests on a real register never raise a false alarm."""
    for seed in range(50):
        rng, history, held, pending = random.Random(seed), History(), 0, []

        def request(number, rng=rng, history=history):
            nonlocal held
            if rng.random() < 0.5:
                began = history.now()
                yield
                found = held
                yield
                history.read(0, began, found)
                return
            value, fails = rng.choice((0, number, number, number)), rng.random() < 0.2
            advisory = not value and rng.random() < 0.5
            written = history.begin(0, value, guest="a", advisory=advisory)
            yield
            if not (fails or advisory) or rng.random() < 0.5:
                held = value
            yield
            (history.failed if fails else history.acknowledged)(written)

        for number in range(1, 300):
            if len(pending) < 4:
                pending.append(request(number))
            if next(chosen := rng.choice(pending), "ended"):
                pending.remove(chosen)
            if number % 20 == 0:
                history.settle(history.now())


def test_slow_health_check():
    """A failed write may still appear while the check runs that finds the disk healthy."""
    history = History()
    history.failed(history.begin(0, 1))
    asked = history.now()
    history.read(0, history.now(), 0)
    history.read(0, history.now(), 1)
    history.settle(asked)

    assert history.possible(0, history.now()) == [0, 1]


def test_possible():
    """The values of an interval are the last one before it and those written during it."""
    history = History("empty")
    history.acknowledged(history.begin(3, "old"))
    began, _, ended = history.now(), history.begin(3, "new"), history.now()
    history.begin(3, "late")

    assert history.possible(3, began, ended) == ["old", "new"]
    assert history.possible(4, began) == ["empty"]


DAMAGE = {
    "misplaced block": lambda one, two: one[BLOCK:],
    "swapped shards": lambda one, two: one[512:1024] + one[:512] + one[1024:BLOCK],
    "flipped byte": lambda one, two: one[: BLOCK - 1] + b"\xff",
    "torn sector": lambda one, two: one[:256] + two[256:BLOCK],
    "another volume": lambda one, two: Guest().write(8, BLOCK).data,
}


@pytest.mark.parametrize("name", DAMAGE)
def test_blocks_name_their_writes(name):
    """While two writes are pending, a block may hold whole sectors of each, and nothing else."""
    guest = Guest()
    one, two = (guest.write(8, 2 * BLOCK).data for _ in range(2))
    guest.check(8, one[:512] + two[512:] + bytes(BLOCK), guest.history.now())

    with pytest.raises(AssertionError, match=f"{UNKNOWN_DATA}: block 8"):
        guest.check(8, DAMAGE[name](one, two), guest.history.now())


def test_outcome_of_a_write():
    """A write is acknowledged if its ``with`` block ends normally, and has failed if that raises."""
    guest = Guest(name="a", block_bytes=500)
    with guest.write(0, 700) as old:
        pass
    with pytest.raises(OSError), guest.write(0, 700) as failed:
        raise OSError
    guest.check(0, old[:500] + failed[500:], guest.history.now())
    with guest.write(1, 200, zeros=True):
        pass

    with pytest.raises(AssertionError, match=f"{LATE_WRITE}: block 1"):
        guest.check(0, failed, guest.history.now())


def test_clones():
    """A clone holds the data of its snapshot, a torn block too, until that is overwritten."""
    parent, clone = Guest(), Guest()
    image = parent.write(0, BLOCK).data[:512] + parent.write(0, BLOCK).data[512:]
    clone.inherit(image)
    clone.check(0, image, clone.history.now())

    with pytest.raises(AssertionError, match=STALE_READ):
        clone.check(0, bytes(BLOCK), clone.history.now())
    clone.write(0, BLOCK).end(acknowledged=True)
    with pytest.raises(AssertionError, match=STALE_READ):
        clone.check(0, image, clone.history.now())
