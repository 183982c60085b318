"""Shell completion: what can follow, and the application that shells talk to."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import Cluster

from sheepdog.model.inode import InodeHeader
from sheepdog_cli.dog import completion, contact, suggestions
from sheepdog_cli.dog.commands import all_commands, subject


@pytest.fixture
def values(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """What bash is offered behind these words."""

    def offered(*words: str, incomplete: str = "") -> list[str]:
        monkeypatch.setenv("_DOG_COMPLETE", "complete_bash")
        monkeypatch.setenv("COMP_WORDS", " ".join(["dog", *words, incomplete]))
        monkeypatch.setenv("COMP_CWORD", str(len(words) + 1))
        with pytest.raises(SystemExit):
            completion.complete()
        printed = capsys.readouterr()
        assert printed.err == ""
        return printed.out.split()

    return offered


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster with two vdis; one has two snapshots."""
    found = [("alpha", "s1"), ("alpha", "s2"), ("alpha", ""), ("beta", "")]
    monkeypatch.setattr(suggestions, "_volumes", lambda ctx: found)


def test_typer_accepts_every_command(values) -> None:
    """Typer builds each command from its declaration, and finds the options that the usage shows."""
    for command in all_commands():
        expected = [f"--{option.name}" for option in command.accepted()]
        assert values(*command.title.split(), incomplete="--") == expected, command.title


def test_options(values) -> None:
    """Long and short options of this subcommand, and no others."""
    assert values("node", "list", incomplete="--a") == ["--address"]
    assert set(values("node", "vnodes", incomplete="-")) == {
        "--address",
        "--port",
        "--help",
        "--certificate",
        "-a",
        "-p",
        "-h",
    }
    assert values("vdi", "list", incomplete="--ra") == ["--raw"]


def test_nested_words(values) -> None:
    """Nested subcommands, down to the last level."""
    assert values("vdi", "object") == ["location", "map", "dump-inode"]
    assert values("node", "log") == ["level"]
    assert values("node", "log", "level") == ["set", "get", "list"]
    assert values("node", "log", "level", "set", incomplete="de") == ["debug"]


def test_alternatives(values) -> None:
    """Where one of a few words must stand, they are offered; elsewhere files."""
    assert values("plugin", "new", incomplete="s") == ["store"]
    assert values("plugin", "new", "store") == []
    assert values("upgrade", "store-convert") == []
    assert values("upgrade", "store-convert", "/srv/sheep") == ["plain", "tree"]


@pytest.mark.usefixtures("names")
def test_names_and_tags(values) -> None:
    """Names where a vdi is expected, tags of that vdi behind -s and -F; files elsewhere."""
    assert values("vdi", "read") == ["alpha", "beta"]
    assert values("vdi", "object", "map", incomplete="b") == ["beta"]
    assert values("vdi", "read", "alpha", "-s") == ["s1", "s2"]
    assert values("vdi", "object", "map", "-s") == ["s1", "s2"]
    assert values("vdi", "backup", "beta", "-F") == []
    assert values("vdi", "read", "alpha") == []
    assert values("vdi", "object", "dump-inode") == []
    assert values("cluster", "snapshot", "save", "tag", "/path", incomplete="a") == ["alpha"]
    assert values("cluster", "snapshot", "load", "tag", "/path", "alpha") == ["alpha", "beta"]
    assert values("cluster", "snapshot", "load", "tag") == []
    assert values("vdi", "check", incomplete="--d") == ["--dry-run"]
    assert values("cluster", "format", "-z", incomplete="3") == ["30", "31"]


def test_asking_the_cluster(values, monkeypatch: pytest.MonkeyPatch) -> None:
    """The names come from the sheep that the words and the environment say; without one there are none, silently."""
    cluster = Cluster()
    cluster.add_vdi(InodeHeader(name=b"alpha", tag=b"t", vdi_id=5))
    asked: list[str] = []

    def connect(address: str):
        asked.append(address)
        return cluster.sheep.connect(address)

    monkeypatch.setattr(contact, "opener", lambda certificate: connect)
    monkeypatch.setenv("SHEEPDOG_DOG_PORT", "7777")

    assert values("vdi", "read") == ["alpha"]
    assert values("vdi", "read", "-a", "127.0.0.2", "-p", "7", "-s") == ["t"]
    assert values("-p", "8", "vdi", "read") == ["alpha"]
    assert asked == ["127.0.0.1:7777", "127.0.0.2:7", "127.0.0.1:8"]
    monkeypatch.setattr(
        contact, "opener", lambda certificate: lambda address: (_ for _ in ()).throw(OSError("nothing"))
    )
    assert values("vdi", "read") == []
    assert values("vdi", "read", "-p", "no-port") == []


def test_application() -> None:
    """The program answers the shell's request."""
    script = "import sys; sys.argv = ['dog']; from sheepdog_cli.dog import main; main()"
    environment = {**os.environ, "_DOG_COMPLETE": "complete_bash", "COMP_WORDS": "dog vdi ", "COMP_CWORD": "2"}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, timeout=60)

    assert done.stdout.split() == list(subject("vdi").sources)


def set_up(home: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """dog in a home directory of its own, called by no shell in particular."""
    script = "import sys; sys.argv[0] = 'dog'; from sheepdog_cli.dog import main; main()"
    command = [sys.executable, "-c", script, *words]
    return subprocess.run(
        command, env={**os.environ, "HOME": str(home)}, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.parametrize(
    ("shell", "names"),
    [
        ("bash", {".bashrc", ".bash_completions/dog.sh"}),
        ("zsh", {".zshrc", ".zfunc/_dog"}),
        ("fish", {".config/fish/completions/dog.fish"}),
    ],
)
def test_installing(tmp_path: Path, shell: str, names: set[str]) -> None:
    """The shell that is named gets the completion, not the one that dog is called from; another is not touched."""
    done = set_up(tmp_path, "--install-completion", shell)
    shown = set_up(tmp_path, f"--show-completion={shell}")

    assert done.returncode == 0, done.stderr
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()} == names
    assert f"_DOG_COMPLETE=complete_{shell}" in shown.stdout
    assert shown.stdout.strip() in {(tmp_path / name).read_text().strip() for name in names}


def test_unknown_shell(tmp_path: Path) -> None:
    """A shell for which there is nothing is named with those for which there is; nothing is written."""
    done = set_up(tmp_path, "--install-completion", "tcsh")

    assert (done.returncode, done.stdout) == (64, "")
    assert done.stderr == "dog: completion is not available for 'tcsh'; supported shells: bash, fish, zsh\n"
    assert list(tmp_path.iterdir()) == []


def test_home_that_cannot_be_written(tmp_path: Path) -> None:
    """The reason, and no traceback."""
    (tmp_path / "file").touch()
    done = set_up(tmp_path / "file", "--install-completion", "fish")

    assert done.returncode == 2
    assert done.stderr.startswith("dog: the completion cannot be installed: ")
    assert "Traceback" not in done.stderr
