"""What is written to a place: in which form, for whose eyes, and what is noticed when it changes."""

import os
import random

import obstore
import pytest
from flock import Flock, MiB
from obstore.store import MemoryStore

from sheepdog.api import ConfigError
from sheepdog_backup import (
    Damaged,
    Locked,
    Lost,
    Place,
    PlaceError,
    Restoration,
    Saving,
    change_passphrase,
    check,
    find,
    newest,
    open_place,
    open_vault,
    places,
)  # fmt: skip
from sheepdog_backup.credentials import s3_settings
from sheepdog_backup.manifests import GROUP
from sheepdog_backup.names import Names
from sheepdog_backup.places import Missing
from sheepdog_backup.vault import piece_name


@pytest.fixture(params=["directory", "store"])
def place(request, tmp_path):
    """One that we write ourselves, and one that the library writes."""
    if request.param == "directory":
        return open_place(str(tmp_path / "backups"), create=True)
    return Place(MemoryStore(), "memory")


def saved(vault, count=4, first=0):
    """A cluster whose volume ``a`` is saved."""
    flock = Flock()
    flock.create("a", 2 * GROUP * MiB)
    for index in range(first, first + count):
        flock.write("a", index, random.Random(index).randbytes(MiB))
    Saving(vault, flock).run(["a"], flock.listed(), {})
    return flock


def test_files(place):
    """They are whole, are replaced only where that is meant, and are listed and deleted by their directory."""
    place.write("a/1", b"one")
    place.write("a/1", b"two")
    place.write("b/2", b"")
    assert place.read("a/1") == b"two"
    assert place.create("a/1", b"three") is False
    assert place.create("c", b"new") is True
    assert sorted(place.names("a")) == [("a/1", 3)]
    assert [place.has(name) for name in ("a/1", "a/2")] == [True, False]
    place.delete(["a/1", "a/2", "b/2"])
    place.delete(["a/1"])
    assert [name for name, _ in place.names("")] == ["c"]
    with pytest.raises(Missing, match="a/1 is missing"):
        place.read("a/1")


def test_shares(tmp_path, monkeypatch):
    """A file system without links or directory flushes works too. A new repository is private to its owner."""

    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    place = open_place(str(tmp_path / "share"), create=True)
    assert (tmp_path / "share").stat().st_mode & 0o777 == 0o700
    monkeypatch.setattr("os.link", refuse)
    assert place.create("a", b"one") is True
    assert place.create("a", b"two") is False
    assert place.read("a") == b"one"


@pytest.mark.slow
def test_encrypted(place):
    """Nothing in it tells content or names, and only a passphrase opens it, which can be exchanged."""
    vault = open_vault(place, lambda: b"first", create=True)
    vault.write("backups/x", b"the name of a volume" * 100)
    assert b"volume" not in place.read("backups/x")
    with pytest.raises(Locked, match="are encrypted"):
        open_vault(place, None)
    with pytest.raises(Locked, match="does not open"):
        open_vault(place, lambda: b"second")
    change_passphrase(place, lambda: b"first", lambda: b"second")
    with pytest.raises(Locked):
        open_vault(place, lambda: b"first")
    assert open_vault(place, lambda: b"second").read("backups/x") == b"the name of a volume" * 100


def test_other_places(place):
    """A location that is not a backup repository is left unchanged, and the error says why."""
    with pytest.raises(ConfigError, match="there are no backups in"):
        open_vault(place, None)
    place.write("letter.txt", b"dear")
    with pytest.raises(ConfigError, match="choose an empty location"):
        open_vault(place, None, create=True)
    place.delete(["letter.txt"])
    open_vault(place, None, create=True)
    with pytest.raises(ConfigError, match="is not encrypted, and cannot be converted"):
        open_vault(place, lambda: b"passphrase")
    place.write("config", b'{"format": "sheepdog-backup", "version": 3, "id": "x"}')
    with pytest.raises(ConfigError, match="another release"):
        open_vault(place, None)


@pytest.mark.parametrize("harm", ["cut", "changed", "exchanged", "missing"])
def test_damage_is_noticed(place, harm):
    """Whatever happens to a file, its content is not believed any more."""
    vault = open_vault(place, None, create=True)
    name, _ = vault.store(b"one" * 1000)
    other, _ = vault.store(b"two" * 1000)
    sealed = place.read(piece_name(name))
    if harm == "missing":
        place.delete([piece_name(name)])
    else:
        wrong = {
            "cut": sealed[:-1],
            "changed": sealed[:40] + bytes([sealed[40] ^ 1]) + sealed[41:],
            "exchanged": place.read(piece_name(other)),
        }
        place.write(piece_name(name), wrong[harm])
    with pytest.raises(Damaged):
        vault.load(name)
    assert vault.load(other) == b"two" * 1000


def test_damage_costs_what_it_hits(place):
    """It is named with volume and range; the rest can be restored, and is stored again by a run that reads all."""
    vault = open_vault(place, None, create=True)
    flock = saved(vault, 3, GROUP - 1)
    assert (check(vault, read_all=True).costs, check(vault).backups) == ([], 1)
    victim = vault.digest(flock.content("a")[GROUP])
    place.write(piece_name(victim), b"rubbish")
    assert check(vault).damaged == []
    found = check(vault, read_all=True)
    assert found.damaged == [piece_name(victim)]
    assert [(cost.name, cost.ranges) for cost in found.costs] == [("a", [(GROUP * MiB, (GROUP + 1) * MiB)])]

    with pytest.raises(Lost, match=f"bytes {GROUP * MiB} to {(GROUP + 1) * MiB - 1} of a are lost"):
        Restoration(vault, Flock()).run(find(vault, "a"), "a")
    target = Flock()
    lost = Restoration(vault, target, damaged_as_zeros=True).run(find(vault, "a"), "a")
    assert lost == found.costs[0].ranges
    assert target.content("a") == {index: data for index, data in flock.content("a").items() if index != GROUP}

    place.delete(found.damaged)
    assert check(vault).damaged == found.damaged
    Saving(vault, flock, read_all=True).run(["a"], flock.listed(), {})
    assert check(vault, read_all=True).damaged == []


def test_lost_list(place):
    """Without its list a whole group is lost, and no other; the next run stores it again as soon as it changes."""
    vault = open_vault(place, None, create=True)
    flock = saved(vault, 2, GROUP - 1)
    place.delete([piece_name(find(vault, "a").lists[1])])
    assert check(vault).costs[0].ranges == [(GROUP * MiB, 2 * GROUP * MiB)]
    flock.write("a", GROUP + 1, b"new")
    Saving(vault, flock).run(["a"], flock.listed(), {})
    target = Flock()
    Restoration(vault, target).run(find(vault, "a"), "a")
    assert target.content("a") == flock.content("a")


def test_lost_backup(place):
    """A file that says what a backup is, and cannot be read, costs that backup alone."""
    vault = open_vault(place, None, create=True)
    saved(vault)
    (file, _), *_ = place.names("backups")
    place.write(file, place.read(file)[:-1])
    unread = []
    assert list(newest(vault, unread)) == []
    assert [str(error) for error in unread] == [f"{file} is damaged"]
    assert check(vault).unreadable == [file]


def test_names():
    """Of many names, those that were added are in the set."""
    drawn = random.Random(1)
    names = Names()
    inside = [drawn.randbytes(32) for _ in range(5000)]
    for name in inside * 3 + [b"\0" * 32] * 10000:
        names.add(name)
    names.freeze()
    assert all(name in names for name in inside)
    assert not any(drawn.randbytes(32) in names for _ in range(5000))


def test_where_keys_come_from(tmp_path):
    """Keys come from options, the environment, then the AWS files. Without any, no metadata service is queried."""
    home = {"HOME": str(tmp_path)}
    with pytest.raises(ConfigError, match="no S3 credentials: set AWS_ACCESS_KEY_ID"):
        s3_settings(environment=home)
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/credentials").write_text("[default]\naws_access_key_id=A\naws_secret_access_key=a%b\n[x]\n")
    (tmp_path / ".aws/config").write_text("[default]\nregion=here\nendpoint_url=http://127.0.0.1:1/\n")
    assert s3_settings(environment=home) == {
        "region": "here", "endpoint": "http://127.0.0.1:1", "aws_endpoint_url_s3": "http://127.0.0.1:1",
        "access_key_id": "A", "secret_access_key": "a%b",
    }  # fmt: skip
    said = {**home, "AWS_REGION": "there", "AWS_ACCESS_KEY_ID": "B", "AWS_SECRET_ACCESS_KEY": "b"}
    found = s3_settings("http://127.0.0.1:2", said)
    assert [found[key] for key in ("region", "endpoint", "access_key_id")] == ["there", "http://127.0.0.1:2", "B"]
    with pytest.raises(ConfigError, match=r"under \[x\] in"):
        s3_settings(environment={**home, "AWS_PROFILE": "x"})


@pytest.mark.parametrize(
    ("text", "why"),
    [("", "must be a directory or s3"), ("gs://x", "not a valid backup repository"), ("s3:///x", "names no bucket"),
     ("/nowhere/at/all", "there is no directory")],
)  # fmt: skip
def test_no_places(text, why):
    """What can be no place is named."""
    with pytest.raises(ConfigError, match=why):
        open_place(text)


def test_the_option_comes_first(monkeypatch):
    """``--endpoint`` is where a bucket is looked for, whatever the environment says."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "A")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a")
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(name, "http://127.0.0.1:2")
    monkeypatch.setattr(places, "RETRIES", 0)
    with pytest.raises(PlaceError, match=r"http://127\.0\.0\.1:1/box/x/config"):
        open_vault(open_place("s3://box/x", endpoint="http://127.0.0.1:1"), None)


def test_server_that_refuses_conditions(monkeypatch):
    """A repository can be begun on it, and a file that is there stays."""
    put = obstore.put

    def strict(store, name, data, *, mode=None, **options):
        if mode == "create":
            raise obstore.exceptions.GenericError("501 Not Implemented: <Code>NotImplemented</Code>")
        return put(store, name, data, **options)

    monkeypatch.setattr(obstore, "put", strict)
    place = Place(MemoryStore(), "memory")
    vault = open_vault(place, None, create=True)

    assert place.create("config", b"other") is False
    assert open_vault(place, None).identity == vault.identity


@pytest.mark.parametrize(("root", "file"), [(0o755, 0o600), (0o750, 0o640), (0o2775, 0o660)], ids=oct)
def test_files_are_private(tmp_path, root, file):
    """Other users read nothing in a directory that existed, and what root writes belongs to its owner."""
    owner = 65534 if os.geteuid() == 0 else os.geteuid()
    os.chown(tmp_path, owner, -1)
    tmp_path.chmod(root)

    open_place(str(tmp_path), create=True).write("pieces/ab/cd", b"a guest's data")

    assert (tmp_path / "pieces/ab/cd").stat().st_mode & 0o777 == file
    assert {(path.stat().st_uid, path.stat().st_mode & 0o007) for path in tmp_path.rglob("*")} == {(owner, 0)}
