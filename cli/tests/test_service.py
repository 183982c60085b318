"""The unit file that starts a sheep as a service."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from sheepdog.testing.processes.server import missing_service
from sheepdog_cli.service import unit_text, updated


@pytest.mark.parametrize("user", [False, True])
def test_unit(user: bool) -> None:
    """It runs the given program on the given file in the foreground, and again after each failure."""
    lines = unit_text("/opt/dog/bin/sheep", "/etc/sheep.toml", user=user).splitlines()

    assert "ExecStart=/opt/dog/bin/sheep -f --config /etc/sheep.toml" in lines
    assert {"Type=notify", "Restart=always", "TimeoutStartSec=infinity", "LimitNOFILE=1048576"} <= set(lines)
    assert ("WantedBy=default.target" if user else "WantedBy=multi-user.target") in lines
    assert ("Wants=network-online.target" in lines) is not user
    assert any(line.startswith("Before=") and "pve-guests.service" in line for line in lines) is not user
    assert any(line.startswith("ExecStop=-+") and "-m sheepdog_map.shutdown" in line for line in lines) is not user
    assert not any("@" in line for line in lines)


def test_odd_paths() -> None:
    """Blanks, quotes and the signs that systemd replaces stay part of the path."""
    text = unit_text("/a b/sheep", '/50%/my "$x"\\.toml', user=False)

    assert '\nExecStart="/a b/sheep" -f --config "/50%%/my \\"$$x\\"\\\\.toml"\n' in text


def test_relative_paths() -> None:
    """A unit has no current directory."""
    with pytest.raises(ValueError, match=r"absolute paths, and 'sheep.toml' is not one"):
        unit_text("/bin/sheep", "sheep.toml", user=False)


def test_printed(tmp_path: Path) -> None:
    """The module prints the unit for the sheep beside its Python."""
    command = [sys.executable, "-m", "sheepdog_cli.service", f"{tmp_path}/sheep.toml", "--user"]
    printed = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout

    assert printed == unit_text(str(Path(sys.executable).parent / "sheep"), f"{tmp_path}/sheep.toml", user=True)


def test_systemd_understands_it(tmp_path: Path) -> None:
    """systemd finds nothing to complain about, and the program where it is."""
    if shutil.which("systemd-analyze") is None:
        missing_service("needs systemd-analyze (Debian: systemd)")
    program = tmp_path / "a b%i" / "sheep"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    unit = tmp_path / "sheepdog.service"
    unit.write_text(unit_text(str(program), "/etc/sheep.toml", user=False))
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False, timeout=60
    )

    assert (checked.returncode, checked.stderr) == (0, "")


def test_unit_waits_for_mounts(tmp_path: Path) -> None:
    """The unit requires the mounts of the base directory and of the journal, of no disk, and never stops trying."""
    config = tmp_path / "sheep.toml"
    config.write_text('directory = "/srv/base"\ndisks = ["/mnt/a b", "/mnt/c"]\njournal = "size=64M,dir=/mnt/fast"\n')

    lines = unit_text("/bin/sheep", str(config), user=False).splitlines()

    mounts = [line.removeprefix("RequiresMountsFor=") for line in lines if line.startswith("RequiresMountsFor=")]
    assert mounts == ["/srv/base", "/mnt/fast"]
    assert f"ExecStartPre=-+{sys.executable} -P -m sheepdog_cli.late_disks watch /srv/base" in lines
    assert "StartLimitIntervalSec=0" in lines[: lines.index("[Service]")]


@pytest.mark.parametrize(
    "directories",
    [
        'directory = "/srv/base"\ndisks = ["/mnt/a b", "/usr/local/c"]',
        'processes = true\ndirectory = ["/srv/base", "/mnt/a b", "/usr/local/c"]',
    ],
)
def test_update_of_an_old_unit(tmp_path: Path, directories: str) -> None:
    """The unit of release 1.4 ends up with the settings of a new one, and keeps what the operator has added."""
    config = tmp_path / "sheep.toml"
    config.write_text(directories)
    new = unit_text("/bin/sheep", str(config), user=False, account="sheepdog") + "# mine\nRequiresMountsFor=/backup\n"
    old = re.sub(r"# Root mounts.*\nExecStartPre=.*\n", "", new).replace(" -/usr/local/c", " /usr/local/c")
    old = old.replace("=/srv/base\n", '=/srv/base\nRequiresMountsFor="/mnt/a b"\nRequiresMountsFor=/usr/local/c\n')

    assert " -/usr/local/c" in new and "late_disks" not in old
    assert updated(old, str(config), user=False) == updated(new, str(config), user=False) == new


def test_confined_unit(tmp_path: Path) -> None:
    """With a user of its own the unit scores below 4, and can still renew certificates and hand over its socket."""
    if shutil.which("systemd-analyze") is None:
        missing_service("needs systemd-analyze (Debian: systemd)")
    config, unit = tmp_path / "sheep.toml", tmp_path / "sheepdog.service"
    config.write_text('directory = "/srv/base"\nnbd = "unix:/run/sheepdog/nbd.sock,group=kvm"\n')
    unit.write_text(unit_text("/bin/true", str(config), user=False, account="sheepdog"))

    for words in (["security", "--offline=true", "--threshold=39"], ["verify", "--man=no"]):
        checked = subprocess.run(["systemd-analyze", *words, str(unit)], capture_output=True, text=True, check=False)
        assert (checked.returncode, checked.stderr) == (0, ""), checked.stdout
    lines = unit.read_text().splitlines()
    assert {"User=sheepdog", f"ReadWritePaths={tmp_path}"} <= set(lines)
    assert any(line.startswith("SupplementaryGroups=kvm") for line in lines)


def test_journal_priorities(tmp_path: Path) -> None:
    """Where stderr is the journal, each line begins with its priority."""
    with open(tmp_path / "journal", "w") as journal:
        status = os.fstat(journal.fileno())
        environment = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        command = [sys.executable, "-m", "sheepdog_cli.sheep", "-f", f"{tmp_path}/no/such/directory"]
        subprocess.run(command, env=environment, stderr=journal, check=False)

    lines = (tmp_path / "journal").read_text().splitlines()
    assert lines and all(line.startswith("<3>") for line in lines)
