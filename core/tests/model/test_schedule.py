"""When things are due, on the clock on the wall."""

import time

import pytest

from sheepdog.errors import ProtocolError
from sheepdog.model.retention import Retention
from sheepdog.model.schedule import (
    At,
    Run,
    Schedule,
    parse_at,
    pattern,
    tag_of,
    time_of,
    unpack_run,
    unpack_schedule,
)


@pytest.fixture(autouse=True)
def berlin(monkeypatch):
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def at(text):
    return time.mktime(time.strptime(text, "%Y-%m-%d %H:%M"))


def shown(when):
    return time.strftime("%a %m-%d %H:%M", time.localtime(when))


@pytest.mark.parametrize(
    ("every", "text", "last", "following"),
    [
        ("hourly", ":30", "Wed 07-15 09:30", "Wed 07-15 10:30"),
        ("hourly", ":05", "Wed 07-15 10:05", "Wed 07-15 11:05"),
        ("daily", "02:30", "Wed 07-15 02:30", "Thu 07-16 02:30"),
        ("daily", "23:00", "Tue 07-14 23:00", "Wed 07-15 23:00"),
        ("weekly", "Sunday 02:30", "Sun 07-12 02:30", "Sun 07-19 02:30"),
        ("weekly", "02:30", "Mon 07-13 02:30", "Mon 07-20 02:30"),
        ("monthly", "20 4:00", "Sat 06-20 04:00", "Mon 07-20 04:00"),
        ("yearly", "00:00", "Thu 01-01 00:00", "Fri 01-01 00:00"),
    ],
)
def test_due(every, text, last, following):
    """The last time and the next one, as typed."""
    schedule = Schedule(every, parse_at(text, every))
    now = at("2026-07-15 10:20")
    assert (shown(schedule.last(now)), shown(schedule.next(now))) == (last, following)
    assert schedule.last(schedule.next(now)) == schedule.next(now)


@pytest.mark.parametrize(
    ("every", "text"), [("daily", ":30"), ("hourly", "02:30"), ("daily", "sun 02:30"), ("weekly", "15 02:30"),
                        ("monthly", "31 02:30"), ("daily", "25:00"), ("daily", "noon"), ("900", "02:30")]
)  # fmt: skip
def test_no_such_time(every, text):
    """What does not fit the period is no time in it."""
    assert parse_at(text, every) is None


@pytest.mark.parametrize(("every", "step"), [("hourly", 3600), ("daily", None), ("900", 900), ("weekly", None)])
def test_a_year(every, step):
    """Each time follows the one before, in the nights when the clock is changed as well."""
    schedule = Schedule(every, At(30, 0 if every == "hourly" else 2))
    now, count = at("2026-01-01 00:00"), 0
    end = at("2027-01-01 00:00")
    while (following := schedule.next(now)) < end:
        assert schedule.last(following + 1) == following
        if step is not None and count:
            assert following - now == step
        elif every == "daily":
            assert shown(following)[-5:] in ("02:30", "03:30")  # there is no half past two in one night of March
        now, count = following, count + 1
    assert count == {"hourly": 8760, "daily": 365, "900": 35039, "weekly": 52}[every]


def test_tags():
    """A tag says when it was due, to the host with another time zone, too; other tags are not touched."""
    due = at("2026-07-15 02:30")
    assert tag_of(due) == "auto-2026-07-15T00:30Z"
    assert time_of(tag_of(due)) == due
    assert time_of(tag_of(due + 10)) == due + 10
    assert [time_of(tag) for tag in ("auto-backup", "auto-2026-07-15T99:30Z", "", "daily")] == [None] * 4


def test_kept():
    """A setting says what was set; one of another release is refused whole."""
    schedule = Schedule("weekly", At(30, 2, 6), Retention(weekly=8), 5.0, "", {"team": "web"}, together=True)
    assert unpack_schedule(schedule.pack()) == schedule
    for text in ("", "{}", '{"every":"fortnightly","at":{},"retention":{}}', "[]"):
        with pytest.raises(ProtocolError, match="not a schedule"):
            unpack_schedule(text)
    assert unpack_run(Run(1.0, 2.0, "x").pack()) == Run(1.0, 2.0, "x")
    assert unpack_run(None) == unpack_run("[]") == Run()
    assert pattern("db-*").match("db-1")
    assert not pattern("db-*").match("DB-1")
