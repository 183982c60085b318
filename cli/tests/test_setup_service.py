"""How the sheep of a host is started; systemd is a script here that writes down what it was told."""

from __future__ import annotations

import os
import pwd
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from sheepdog.errors import ConfigError
from sheepdog_cli.sheep.setup import account, service
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.service import Systemd, start_in_background


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """Makes programs that write down how they were called, and returns what they wrote so far."""
    directory = tmp_path / "bin"
    directory.mkdir()
    calls = tmp_path / "calls"
    calls.touch()
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")

    def programs(**codes: int) -> list[str]:
        for name, code in codes.items():
            path = directory / name
            path.write_text(f'#!/bin/sh\necho "{name} $*" >>{calls}\nexit {code}\n')
            path.chmod(0o755)
        return calls.read_text().splitlines()

    return programs


@pytest.mark.parametrize("user", [False, True])
def test_systemd(programs, tmp_path, user) -> None:
    """The unit is written, and starts now and after each boot; a user's unit also starts without a login."""
    programs(systemctl=0, loginctl=0)
    Systemd("sheepdog", user, str(tmp_path / "units")).start("/srv/sheep.toml")

    words = "systemctl --user" if user else "systemctl"
    unit = (tmp_path / "units" / "sheepdog.service").read_text()
    assert f"{service.program()} -f --config /srv/sheep.toml" in unit
    assert programs() == ["loginctl enable-linger"] * user + [
        f"{words} daemon-reload",
        f"{words} enable sheepdog",
        f"{words} restart --no-block sheepdog",
    ]


def test_removal_of_the_service(programs, tmp_path) -> None:
    """A unit of the same name that runs another configuration stays."""
    programs(systemctl=0)
    systemd = Systemd("sheepdog", False, str(tmp_path))
    systemd.start("/srv/sheep.toml")
    systemd.remove("/other/sheep.toml")
    assert os.path.exists(systemd.unit_path)

    systemd.remove("/srv/sheep.toml")
    systemd.remove("/srv/sheep.toml")

    assert not os.path.exists(systemd.unit_path)
    assert programs()[3:] == ["systemctl disable --now sheepdog", "systemctl daemon-reload"]


def test_systemd_refuses(programs, tmp_path) -> None:
    """Its refusal ends the setup, with the place to look at."""
    programs(systemctl=1)

    with pytest.raises(ConfigError, match="see 'systemctl status sheepdog' for the reason"):
        Systemd("sheepdog", False, str(tmp_path)).start("/srv/sheep.toml")


@pytest.mark.parametrize(("config", "name"), [("/etc/sheepdog/sheep.toml", "sheepdog"), ("/srv/b.toml", "sheepdog-b")])
def test_unit_names(config, name) -> None:
    """Two sheep of one host have units of their own."""
    assert Systemd.of(config).name == name


def test_background(programs, monkeypatch, tmp_path) -> None:
    """Without systemd it is the program itself that goes into the background; that it cannot start is an error."""
    programs(sheep=0)
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "bin" / "sheep"), "init"])
    start_in_background("/srv/sheep.toml")
    assert programs(sheep=1) == ["sheep --config /srv/sheep.toml"]

    with pytest.raises(ConfigError, match="did not start"):
        start_in_background("/srv/sheep.toml")


def test_program(monkeypatch) -> None:
    """Run as a module, the sheep beside the interpreter is meant."""
    monkeypatch.setattr(sys, "argv", [str(Path(service.__file__)), "init"])

    assert service.program() == str(Path(sys.executable).with_name("sheep"))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_user_of_its_own(programs, capsys) -> None:
    """The user gets the secrets and an empty data directory. What is not the sheep's alone is never given away."""
    programs(useradd=1)
    uid = pwd.getpwnam("nobody").pw_uid
    with tempfile.TemporaryDirectory() as name:
        base = Path(name)
        base.chmod(0o755)
        (base / "sheepdog").mkdir()
        (base / "sheepdog" / "secret").touch()
        config = str(base / "sheepdog" / "sheep.toml")
        settings = Settings("raft:a:1", "127.0.0.1", 7000, str(base / "data"))
        for changed, path, program, user, why in (
            ({}, str(base / "sheep.toml"), "/bin/true", "nobody", "not in a dedicated directory"),
            ({"directory": name}, config, "/bin/true", "nobody", "contains files of another user"),
            ({"cluster": "corosync"}, config, "/bin/true", "nobody", "its cluster driver"),
            ({}, config, "/bin/false", "nobody", "cannot run /bin/false"),
            ({}, config, "/bin/true", "no-such-user", "useradd cannot create"),
        ):
            assert account.prepare(replace(settings, **changed), path, program, user) is None
            assert why in capsys.readouterr().out
        assert not [path for path in (base, *base.rglob("*")) if path.stat().st_uid]

        assert account.prepare(settings, config, "/bin/true", "nobody") == "nobody"
        assert [path.stat().st_uid for path in base.rglob("*")] == [uid] * 3
    assert programs()[0].startswith("useradd --system")
