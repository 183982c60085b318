"""Rows that are keyed by id read as settings that are keyed by name, and survive their file."""

import random

import pytest

from sheepdog.daemon.control.metadata import log
from sheepdog.daemon.control.metadata.rows import Position, Rows
from sheepdog.daemon.data.storage.state_logs import read_log, spoil_log, write_log
from sheepdog.daemon.edges.migrations.settings_files import rows_of
from sheepdog.model.settings import ATTACHED, BACKED_UP, IDENTITY, LABELS, LIMIT, TASK, TRASHED, TRASHED_SETTING
from sheepdog.toolkit.settings_view import Setting

NAMES = (b"a", b"b", b"\xff#", b"@a")
OF_A_VOLUME = (IDENTITY, LABELS, LIMIT)


def texts(rows):
    return {key: setting.text for key, setting in rows.settings()}


def made(**volumes):
    rows = Rows()
    for name, identity in volumes.items():
        for subject, text in ((IDENTITY, identity), (LABELS, f"of {name}"), (BACKED_UP, "today")):
            rows.put((subject, name.encode()), Setting(1, text))
    rows.take_written()
    return rows


@pytest.mark.parametrize("seed", range(20))
def test_against_a_dictionary(seed):
    """Also with names that have no id, or the same one. A second copy that replays the written rows stays equal."""
    rng, rows, copy, expected = random.Random(seed), Rows(), Rows(), {}
    for version in range(1, 300):
        (name, other), action = rng.sample(NAMES, 2), rng.random()
        if action < 0.75:
            key, text = (rng.choice((*OF_A_VOLUME, TASK)), name), rng.choice((None, "1", "2", "3"))
            rows.put(key, Setting(version, text))
            expected[key] = text
        elif action < 0.85:
            rows.release(name)
            expected |= {(subject, name): None for subject in OF_A_VOLUME}
        else:
            rows.rename(name, other, version)
            expected[IDENTITY, other] = None
            moved = {subject: text for subject in OF_A_VOLUME if (text := expected.pop((subject, name), None))}
            expected |= {(subject, other): text for subject, text in moved.items()}
        copy.replay(rows.take_written())

        assert texts(rows) == texts(copy) == {key: text for key, text in expected.items() if text}
        assert all(rows.get(*key) == setting for key, setting in rows.settings())
    assert dict(rows_of(rows.settings(), Position()).settings()) == dict(rows.settings())


def test_a_rename_writes_one_row():
    """The settings of a volume are keyed by its id, so they need not move."""
    rows = made(web="1", db="2")
    rows.rename(b"web", b"www", 2)
    assert len(rows.take_written()) == 1 and rows.get(LABELS, b"www").text == "of web"


def test_the_trash_keeps_everything_until_the_purge():
    """A new volume with the name inherits nothing, and the restored one gets nothing of a volume that had its name."""
    rows = made(web="1")
    rows.put((TRASHED, b"1"), Setting(2, "entry"))
    rows.put((TRASHED_SETTING, b"1/attached"), Setting(2, "detached"))
    rows.release(b"web")
    assert texts(rows) == {(TRASHED, b"1"): "entry"}

    rows.put((LIMIT, b"back"), Setting(3, "left behind"))
    for identity in ("1", None, "1"):  # the first restore is interrupted
        rows.put((IDENTITY, b"back"), Setting(4, identity))
    rows.put((TRASHED, b"1"), Setting(5, None))
    kept = {IDENTITY: "1", LABELS: "of web", BACKED_UP: "today", ATTACHED: "detached"}
    assert texts(rows) == {(subject, b"back"): text for subject, text in kept.items()}

    rows.put((TRASHED, b"1"), Setting(6, "entry"))
    rows.release(b"back")
    rows.put((TRASHED, b"1"), Setting(7, None))
    assert rows.all() == []


def test_any_damage_leaves_an_earlier_state():
    """The reader never invents a state, and calls it intact only if the file ends where a record does."""
    rows = made(web="1")
    data, states = log.pack(7, rows.position, rows.all()), {}
    for revision in range(1, 4):
        states[rows.position] = (texts(rows), len(data))
        rows.put((LABELS, b"web"), Setting(revision, str(revision)))
        rows.position = Position(1, 1, revision)
        data += log.pack(7, rows.position, rows.take_written())
    states[rows.position] = (texts(rows), len(data))

    assert log.unpack(data, 8) is None and log.unpack(data, 7).rows.position == rows.position
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            if found := log.unpack(damaged, 7):
                content, end = states[found.rows.position]
                assert texts(found.rows) == content and end <= at and found.intact == (end == len(damaged))


def test_the_file_and_its_copy(tmp_path):
    """A thin node keeps the log twice, so that damage to one file loses nothing."""
    base = str(tmp_path)
    (tmp_path / "copies").mkdir()
    write_log(base, "metadata", b"snapshot", more=False)
    write_log(base, "metadata", b" change", more=True)
    assert read_log(base, "metadata") == [b"snapshot change"] * 2

    (tmp_path / "metadata").unlink()
    (tmp_path / "metadata").mkdir()
    with pytest.raises(OSError, match="directory"):
        write_log(base, "metadata", b" lost", more=True)
    spoil_log(base, "metadata")
    assert read_log(base, "metadata") == [b"snapshot change\0"]

    write_log(base, "metadata", b"new", more=False)
    assert read_log(base, "metadata") == [b"new"] * 2
