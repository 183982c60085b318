"""What is kept of a year of snapshots."""

import time

import pytest

from sheepdog.model.retention import Retention

HOUR, DAY = 3600, 86400


@pytest.fixture(autouse=True)
def utc(monkeypatch):
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def at(text):
    return float(time.mktime(time.strptime(text, "%Y-%m-%d %H:%M")))


def shown(times):
    return sorted(time.strftime("%m-%d %H:%M", time.localtime(when)) for when in times)


def test_the_last_of_each_period():
    """Each kind of period has its own; what several want counts once."""
    end = at("2026-03-02 10:30")
    taken = [end - number * HOUR / 2 for number in reversed(range(3000))]
    kept = Retention(hourly=2, daily=3, weekly=2, monthly=2).kept(taken)
    assert shown(kept) == ["02-28 23:30", "03-01 23:30", "03-02 09:30", "03-02 10:30"]
    assert shown(Retention(last=2).kept(taken)) == ["03-02 10:00", "03-02 10:30"]
    assert Retention().kept(taken) == set()


def test_periods_without_one_do_not_count():
    """A cluster that was off for a month keeps what it had."""
    taken = [at("2026-01-01 12:00"), at("2026-01-02 12:00"), at("2026-02-20 12:00")]
    assert Retention(daily=3).kept(taken) == set(taken)


@pytest.mark.slow
def test_step_by_step():
    """What is kept when old ones go after each new one is what would be kept of all."""
    retention = Retention(hourly=24, daily=30, weekly=8, monthly=12)
    start, present = at("2025-01-01 00:10"), set()
    for number in range(24 * 400):
        present = retention.kept([*sorted(present), start + number * HOUR])
    everything = retention.kept(start + number * HOUR for number in range(24 * 400))
    assert present == everything
    assert len(present) < 24 + 30 + 8 + 12


def test_a_wrong_clock():
    """The order counts, not the time: the last one stays, and one from the future expires like any other."""
    days = [at(f"2026-01-{day:02} 12:00") for day in range(1, 6)]
    future = at("2027-01-02 12:00")

    assert Retention(last=1).kept([days[0], future, days[1]]) == {days[1]}
    assert Retention(yearly=1).kept([days[0], future, days[1]]) == {days[1]}
    assert Retention(daily=3).kept([days[0], future, *days[1:]]) == set(days[2:])
    assert Retention(daily=3).kept([days[0], days[1], future, days[1] + 60]) == {days[0], future, days[1] + 60}


def test_summer_time(monkeypatch):
    """Days are those of the time zone, and the hour that comes twice in autumn counts twice."""
    midnight = at("2026-10-24 22:00")  # in Berlin, before the night in which the clock is set back
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    taken = [midnight + (number + 0.5) * HOUR for number in range(-1, 26)]

    assert Retention(hourly=27).kept(taken) == set(taken)
    assert Retention(daily=3).kept(taken) == {taken[0], taken[25], taken[26]}


def test_words():
    """It says what it keeps, and whether that is anything."""
    assert str(Retention(hourly=24, weekly=8)) == "hourly 24, weekly 8"
    assert not Retention()
