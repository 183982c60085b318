"""``dog plugin new``: names that people type, names that are taken, and what is written."""

import ast
import importlib.metadata
import json
import tomllib
from pathlib import Path

import pytest
from replay import Outcome, run_dog

from sheepdog.plugins import KINDS
from sheepdog_cli.dog.commands import subject
from sheepdog_cli.dog.plugin import new as plugin_new


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def new(*words: str) -> Outcome:
    return run_dog(["plugin", "new", *words])


@pytest.mark.parametrize("kind", KINDS)
def test_projects(kind: str, here: Path) -> None:
    """A project has its own name everywhere, also where that contains the word in whose place it stands."""
    outcome = new(kind, "mysample")

    project = here / f"sheepdog-{kind}-mysample"
    written = sorted(str(path.relative_to(project)) for path in project.rglob("*") if path.is_file())
    assert (outcome.code, outcome.stderr) == (0, "")
    assert written == [
        ".github/workflows/test.yml",
        "README.md",
        "pyproject.toml",
        f"src/sheepdog_{kind}_mysample/__init__.py",
        f"src/sheepdog_{kind}_mysample/py.typed",
        "tests/test_mysample.py",
    ]
    text = "".join((project / name).read_text() for name in written)
    assert "mymysample" not in text
    assert text.count("sample") == text.count("mysample")
    assert "sheepdog_kind" not in text and "sheepdog-kind" not in text
    about = tomllib.loads((project / "pyproject.toml").read_text())
    assert about["project"]["name"] == project.name
    assert about["project"]["entry-points"] == {KINDS[kind].group: {"mysample": f"sheepdog_{kind}_mysample"}}
    assert kind in subject("plugin").command("new").synopsis
    for name in written:
        if name.endswith(".py"):
            assert ast.get_docstring(ast.parse((project / name).read_text()))


@pytest.mark.parametrize("name", ["vdi", "help"])
def test_built_in_commands_are_taken(name: str) -> None:
    """A command plugin with the name of a built-in command could never run."""
    outcome = new("command", name)

    assert (outcome.code, outcome.stderr) == (3, f"dog has a command {name} already; choose another name\n")


@pytest.mark.parametrize("typed", ["My-Store", "my store", " my.store", "sheepdog-store-my-store", "my__store_"])
def test_names_are_understood(typed: str, here: Path) -> None:
    """What can be made a name is, and dog says which."""
    outcome = new("Store", typed)

    assert outcome.code == 0
    assert outcome.stderr.startswith("The plugin is called my_store, ")
    assert (here / "sheepdog-store-my-store/src/sheepdog_store_my_store").is_dir()


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["stor", "x"], 64, "There is no kind of plugin called 'stor'; did you mean store?"),
        (["nfs", "x"], 64, "The kinds are cluster, store, redundancy, transport, frontend, module, observer"),
        (["front-end"], 64, "Specify a name for the plugin, for example: dog plugin new frontend mystore"),
        (["store", "schäfchen"], 64, "Invalid plugin name 'schäfchen': "),
        (["store", "--", "-"], 64, "Invalid plugin name '-': "),
        (["store", "plain"], 3, "sheepdog-store-plain has a store plugin plain already; choose another name"),
        (["cluster", "zk"], 3, "already; choose another name"),
        (["store", "x", "full"], 3, "full exists already; name another directory: dog plugin new store x DIRECTORY"),
        (["store", "x", "full/file"], 3, "full/file exists already"),
        (["store", "x", "full/file/x"], 1, "Cannot write full/file/x: Not a directory"),
    ],
)
def test_refusals(words: list[str], code: int, message: str, here: Path) -> None:
    """Each says what is wrong and what to do, and writes nothing."""
    (here / "full").mkdir()
    (here / "full" / "file").write_text("mine")

    outcome = new(*words)

    assert outcome.code == code
    assert message in outcome.stderr
    assert [str(path.relative_to(here)) for path in here.rglob("*")] == ["full", "full/file"]


def test_into_an_empty_directory(here: Path) -> None:
    """A directory that was made for it is taken, and those above a new one are made."""
    (here / "empty").mkdir()

    assert new("observer", "x", "empty").code == new("observer", "x", "deep/er").code == 0
    assert (here / "empty/README.md").read_text() == (here / "deep/er/README.md").read_text()


@pytest.mark.parametrize(
    ("origin", "source"),
    [
        (None, "sheepdog-cli[all]"),
        ({"url": "file:///srv/sheepdog", "dir_info": {}}, "sheepdog-cli[all]"),
        ({"url": "file:///srv/sheepdog", "vcs_info": {"vcs": "git"}}, "sheepdog-cli[all]"),
        (
            {"url": "https://example.org/sheepdog.git", "vcs_info": {"vcs": "git"}},
            "git+https://example.org/sheepdog.git",
        ),
    ],
)
def test_ci_installs_the_same_sheepdog(
    origin: object, source: str, monkeypatch: pytest.MonkeyPatch, here: Path
) -> None:
    """CI gets Sheepdog from where this one came from, if others can reach that."""

    class Distribution:
        def read_text(self, name: str) -> str | None:
            assert name == "direct_url.json"
            return json.dumps(origin) if origin else None

    monkeypatch.setattr(importlib.metadata, "distribution", lambda name: Distribution())
    plugin_new.copy(plugin_new.PROJECTS / "any", here / "x", "store", "x")

    assert f"SHEEPDOG: {source} #" in (here / "x/.github/workflows/test.yml").read_text()
