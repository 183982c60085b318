"""A start converts ``settings``, ``volumes.known`` and ``redundancy`` into ``metadata``, also after a kill."""

import cbor2
import pytest

from sheepdog.daemon.control.catalog.vid_rows import unpack_row
from sheepdog.daemon.control.cluster.messages import pack_state
from sheepdog.daemon.control.metadata import log
from sheepdog.daemon.control.metadata.rows import START, Position
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges.migrations import settings_files
from sheepdog.errors import ConfigError
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.settings import CODING, IDENTITY, LABELS, TRASHED, TRASHED_SETTING, VID
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.records import pack_record

CTIME, EPOCH = 5, 3
STATES = [VdiState(vid=vid, copies=2, name=b"v%d" % vid, snap_id=1) for vid in (1, 2, 3)]
SETTINGS = [
    [[LABELS, b"web"], [4, "labels of web"]],
    [[TRASHED_SETTING, f"old/{LABELS}".encode()], [2, "labels of old"]],
    [[IDENTITY, b"web"], [1, "id"]],
    [[TRASHED, b"old"], [2, "entry"]],
    [[LABELS, b"gone"], [9, None]],
]


@pytest.fixture
def storedir(tmp_path):
    made = StoreDirectory(str(tmp_path))
    made.prepare()
    made.write_epoch(EPOCH, EpochRecord((), 1))
    (tmp_path / "settings").write_bytes(cbor2.dumps([CTIME, SETTINGS]))
    (tmp_path / "redundancy").write_bytes(cbor2.dumps([CTIME, [[0x11, "ec", 1]]]))
    records = [pack_state(STATES[0]), pack_state(STATES[1])], [pack_state(STATES[2]), [1]]
    (tmp_path / "volumes.known").write_bytes(b"".join(pack_record(cbor2.dumps([CTIME, one])) for one in records))
    return made


def converted(storedir, ctime=CTIME):
    settings_files.convert(storedir, ctime)
    return log.newest(storedir.read_metadata(), ctime).rows


def volumes(rows):
    return sorted(map(unpack_row, rows.texts(VID).values()), key=lambda one: one.vid)


def left(tmp_path):
    return [name for name in settings_files.FILES if (tmp_path / name).exists()]


def test_all_is_kept(storedir, tmp_path):
    """A removal counts for the position, so that a node which has missed it does not win."""
    rows = converted(storedir)

    assert rows.position == Position(EPOCH, 0, 9) and not left(tmp_path)
    assert rows.get(LABELS, b"web") == rows.of_id(LABELS, "id") == (4, "labels of web")
    assert rows.of_id(LABELS, "old").text == "labels of old" and rows.get(LABELS, b"gone") is None
    assert volumes(rows) == STATES[1:] and rows.texts(CODING) == {b"11": "ec 1"}


@pytest.mark.parametrize("removed", [0, 1, 2])
def test_a_kill_among_the_removals(storedir, tmp_path, removed):
    """The next start does not replace the result with the files that are left."""
    kept = {name: (tmp_path / name).read_bytes() for name in settings_files.FILES[removed:]}
    whole = converted(storedir).all()
    for name, data in kept.items():
        (tmp_path / name).write_bytes(data)

    assert converted(storedir).all() == whole and not left(tmp_path)


def test_newer_metadata_stays(storedir):
    """The cluster has started since, and the removal of the files had failed."""
    storedir.write_metadata(log.pack(CTIME, Position(1, START, 0), []), more=False)

    assert converted(storedir).all() == []


@pytest.mark.parametrize("content", [b"", b"\xff" * 9, cbor2.dumps([CTIME, [7]]), cbor2.dumps([CTIME + 1, SETTINGS])])
def test_without_settings_the_other_nodes_win(storedir, tmp_path, content):
    """The file is empty, damaged, or of another cluster."""
    (tmp_path / "settings").write_bytes(content)
    rows = converted(storedir)

    assert rows.position == Position() and rows.get(LABELS, b"web") is None and volumes(rows) == STATES[1:]


def test_volumes_count_up_to_the_damage(storedir, tmp_path):
    """A crash has cut off the last record."""
    path = tmp_path / "volumes.known"
    path.write_bytes(path.read_bytes()[:-1])

    assert volumes(converted(storedir)) == STATES[:2]


def test_a_failure_leaves_the_files(storedir, tmp_path):
    """Shards must not be decoded by another plugin than the one that has written them."""
    (tmp_path / "redundancy").write_bytes(b"\xff")

    with pytest.raises(ConfigError, match="redundancy plugins is damaged"):
        converted(storedir)
    assert left(tmp_path) == [*settings_files.FILES]
