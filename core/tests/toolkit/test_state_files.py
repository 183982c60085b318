"""The small files of a base directory survive damage to either of their two copies."""

import errno
import os
import shutil

import pytest

from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.toolkit import state_files
from sheepdog.toolkit.state_files import ATTRIBUTE, fault_of, protect, read_state_file, remove_copy, write_state_file

OLD, NEW = b'{"generation": 1}', b'{"generation": 2}'


@pytest.fixture
def base(tmp_path):
    """With a file that was written twice. ``old-file`` and ``old-copy`` are from between."""
    (tmp_path / "copies").mkdir()
    write_state_file(str(tmp_path), "identity", OLD)
    if ATTRIBUTE not in os.listxattr(tmp_path / "identity"):
        pytest.skip("this file system has no extended attributes")
    shutil.copy2(tmp_path / "identity", tmp_path / "old-identity")
    shutil.copy2(tmp_path / "copies/identity", tmp_path / "copies/old-identity")
    write_state_file(str(tmp_path), "identity", NEW)
    return tmp_path


def flip(path):
    """The text can still be parsed."""
    path.write_bytes(path.read_bytes()[:-2] + b"3}")


DAMAGES = [
    os.unlink,
    flip,
    lambda path: os.truncate(path, 0),
    lambda path: os.truncate(path, 9),
    lambda path: path.with_name("old-identity").rename(path),
    lambda path: path.write_bytes(path.with_name("old-identity").read_bytes()),
    lambda path: (path.unlink(), path.mkdir()),
]


@pytest.mark.parametrize("first", ["identity", "copies/identity"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_either_may_be_damaged(base, damage, first):
    """After the repair, the other one may be lost."""
    damage(base / first)
    assert read_state_file(str(base), "identity") == NEW
    assert bool(fault_of(str(base), "identity")) == (first == "identity")

    protect(str(base), "identity", lambda name, data: write_state_file(str(base), name, data))

    (base / ("copies/identity" if first == "identity" else "identity")).unlink()
    assert read_state_file(str(base), "identity") == NEW


def test_a_file_of_another_writer_counts(base):
    """An earlier release replaces the file without a seal."""
    (base / "identity").unlink()
    (base / "identity").write_bytes(b'{"generation": 7}')

    assert read_state_file(str(base), "identity") == b'{"generation": 7}'


def test_a_file_that_is_removed_on_purpose_stays_away(base):
    """Its copy goes first."""
    remove_copy(str(base), "identity")
    (base / "identity").unlink()

    assert read_state_file(str(base), "identity") is None


def test_a_classic_directory_has_no_copies(tmp_path):
    """It stays as the original has it."""
    write_state_file(str(tmp_path), "identity", NEW)

    assert os.listdir(tmp_path) == ["identity"] and ATTRIBUTE not in os.listxattr(tmp_path / "identity")


def test_a_wrong_bit_counts_as_damage_without_a_copy(base):
    """A power loss has emptied the copy, which is not flushed. The seal still shows that the file is wrong."""
    os.truncate(base / "copies/identity", 0)
    assert read_state_file(str(base), "identity") == NEW

    flip(base / "identity")

    with pytest.raises(OSError, match="damaged"):
        read_state_file(str(base), "identity")


def test_a_wrong_version_in_the_config_counts_as_damage(base):
    """With a wrong bit in its version, the config would pass for that of another release."""
    write_state_file(str(base), "config", DiskConfig(flags=ClusterFlag.THIN).pack())
    os.truncate(base / "copies/config", 0)
    content = bytearray((base / "config").read_bytes())
    content[31] ^= 8
    (base / "config").write_bytes(content)

    with pytest.raises(OSError, match=r"damaged.*delete it"):
        read_state_file(str(base), "config")


def test_an_older_copy_does_not_replace_an_unreadable_file(base, monkeypatch):
    """The disk may read the file again. A current copy stands in for it."""

    def failing(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(state_files, "_read_file", failing)
    assert read_state_file(str(base), "identity") == NEW
    (base / "copies/old-identity").rename(base / "copies/identity")

    with pytest.raises(OSError, match="has no current copy; try again"):
        protect(str(base), "identity", lambda *_: pytest.fail("it is replaced"))


def test_a_copy_that_was_unreadable_during_a_write_is_outdated(base, monkeypatch):
    """It returns with its old content, and must not win against the file."""
    newest, plain = b'{"generation": 3}', os.stat

    def refuse(path):
        if "/copies" in str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return path

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", lambda path, **options: plain(refuse(path), **options))
        patch.setattr(state_files, "open", lambda path, mode: open(refuse(path), mode), raising=False)  # noqa: SIM115
        patch.setattr(state_files, "write_copy", lambda *_: None)
        write_state_file(str(base), "identity", newest)

    assert read_state_file(str(base), "identity") == newest and ATTRIBUTE in os.listxattr(base / "identity")
