"""How far a node trusts its data after each kind of finding."""

from functools import reduce
from operator import or_

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepdog.model.findings import Finding, Trust, trust_after

F = Finding
LAST, NEWEST = 5, 8
OLD = {"recovers": True, "has_all_back": False}

CASES = {
    "as it was left": (F.WAS_MEMBER, Trust()),
    "a new host": (F.EMPTY, Trust()),
    "a new address": (F.OTHER_ADDRESS, Trust()),
    "disks in other places": (F.MOVED, Trust(recovers=True)),
    "an absent disk": (F.FEWER_DISKS, Trust(recovers=True)),
    "a lost disk": (F.LOST, Trust(recovers=True, lost_until=LAST)),
    "a lost disk at a new address": (F.LOST | F.OTHER_ADDRESS, Trust(recovers=True, lost_until=NEWEST)),
    "a host that was installed again": (F.EMPTY | F.WAS_MEMBER, Trust(lost_until=NEWEST)),
    "an old copy of a disk": (F.OUTDATED, Trust(stale_under=LAST, **OLD)),
    "a damaged log": (F.LOST | F.OUTDATED, Trust(lost_until=LAST, is_suspect=True, stale_under=LAST, **OLD)),
    "an accepted one": (F.LOST | F.OUTDATED | F.ACCEPTED, Trust(lost_until=LAST, stale_under=LAST, **OLD)),
    "disks that cannot be marked": (F.OUTDATED | F.NO_DISKS, Trust(lost_until=LAST, **OLD)),
    "a returning disk without its log": (F.LACKS_LOG, Trust(lost_until=LAST, is_suspect=True)),
    "an old base": (F.OLD_COPY | F.REPLACEABLE, Trust(erases=True, lost_until=NEWEST, stale_under=LAST, **OLD)),
    "an accepted one that is needed": (F.OLD_COPY | F.ACCEPTED, Trust(stale_under=LAST, **OLD)),
    "the directory of another host": (F.OTHER_ADDRESS | F.ACCEPTED, Trust(stale_under=LAST, **OLD)),
}  # fmt: skip


@pytest.mark.parametrize(("found", "wanted"), CASES.values(), ids=CASES)
def test_trust(found, wanted):
    """Each finding costs the trust that it has to, and no more."""
    assert trust_after(found, last=LAST, newest=NEWEST) == wanted


@given(st.sets(st.sampled_from(F)), st.sampled_from((F.MOVED, F.LOST, F.OUTDATED, F.LACKS_LOG, F.OLD_COPY)))
def test_more_damage_never_gains_trust(some, further):
    """In any combination, a further finding keeps all that the others ask for."""
    found = reduce(or_, some, F.NOTHING)
    before, after = (trust_after(one, last=LAST, newest=NEWEST) for one in (found, found | further))

    assert after.lost_until >= before.lost_until and after.stale_under >= before.stale_under
    assert after.recovers >= before.recovers and after.is_suspect >= before.is_suspect
    assert after.has_all_back <= before.has_all_back
