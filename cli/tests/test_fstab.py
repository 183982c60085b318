"""Sheepdog adds and removes its own lines of fstab, and leaves every other byte."""

import os

import pytest

from sheepdog_cli import devices, fstab

UUID = "0b7d3c2e-5f1a-4c55-9a57-1f2f6f0e8a11"
PLACE = f"/var/lib/my sheep-disks/{UUID}"
OTHERS = [b"", b"# caf\xe9\r\n\n", f'#UUID={UUID} /old ext4 defaults\nUUID="{UUID}0" /other ext4\n'.encode()]


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setenv(fstab.VARIABLE, str(tmp_path / "fstab"))
    return tmp_path / "fstab"


@pytest.mark.parametrize("others", OTHERS)
@pytest.mark.parametrize("linked", [False, True])
def test_a_line_comes_and_goes(table, others, linked):
    """The file keeps its mode, and a symbolic link to it stays one."""
    real = table.with_name("real") if linked else table
    real.write_bytes(others)
    real.chmod(0o640)
    if linked:
        table.symlink_to(real)
    fstab.add(UUID, PLACE, "ext4", "nofail")
    with real.open("ab") as file:
        file.write(others)
    assert devices.is_set_up(PLACE)

    devices.release(PLACE)

    assert real.read_bytes() == others * 2 and not devices.is_set_up(PLACE)
    assert (real.stat().st_mode & 0o777, table.is_symlink()) == (0o640, linked)
    assert len(list(table.parent.iterdir())) == 1 + linked


def test_a_file_with_two_names_is_changed_in_place(table):
    """The line becomes a comment, as in a file that is a mount point."""
    table.write_bytes(b"# no line break")
    os.link(table, second := table.with_name("second"))
    fstab.add(UUID, PLACE, "ext4", "nofail")

    fstab.remove(UUID, PLACE)

    assert fstab.mount_point_of(UUID) is None and second.read_bytes() == table.read_bytes()
    assert [line[:1] for line in table.read_bytes().splitlines()] == [b"#", b"#"]


def test_mounts_of_the_operator_are_not_ours(table):
    """That includes a device that Sheepdog has formatted, and that the operator has moved."""
    table.write_text(f"UUID={UUID} /disk1 ext4 defaults\n")

    assert not devices.is_set_up("/disk1") and not devices.is_set_up(PLACE)


@pytest.mark.parametrize("source", [f'UUID="{UUID}"', f"/dev/disk/by-uuid/{UUID}"])
@pytest.mark.parametrize("end", ["", "/", "//."])
def test_an_edited_line_is_still_ours(table, source, end):
    """Each spelling that means the same to mount is found, and removed."""
    table.write_text(f"{source}\t{PLACE.replace(' ', r'\040')}{end} ext4 defaults\n")
    assert fstab.mount_point_of(UUID) == PLACE

    devices.release(PLACE)

    assert not table.read_text()
