"""docs/api.md says what the docstrings say, and nothing that plugins may import is without one."""

import runpy
from pathlib import Path
from types import SimpleNamespace

from sheepdog import api
from sheepdog.client.management import Client, Management
from sheepdog.contracts import hookspecs

reference = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "tools" / "apireference.py")))


def test_up_to_date():
    """The page in the sources is the one of the docstrings."""
    written = reference.PAGE.read_text(encoding="utf-8")

    assert written == reference.page(), "a docstring has changed: run .venv/bin/python tools/apireference.py"


def test_management_reference():
    """The reference of the management API is up to date, and both clients have each of its operations."""
    written = reference.MANAGEMENT_PAGE.read_text(encoding="utf-8")
    operations = [name for name in dir(Management) if not name.startswith("_")]

    assert written == reference.management_page(), "a docstring has changed: run .venv/bin/python tools/apireference.py"
    assert [name for name in operations if f"### {name}\n" not in written or not hasattr(Client, name)] == []
    assert [name for name in operations if not getattr(Management, name).__doc__] == []


def test_nothing_is_silent():
    """Each exported name has a docstring, and so has each public member of its class that no base class describes."""
    assert reference.gaps() == []


def test_everything_is_there():
    """The page has an entry for each name of the API and for each hook."""
    lines = reference.PAGE.read_text(encoding="utf-8").splitlines()

    for name in (*api.__all__, *hookspecs.MAKERS, *hookspecs.READERS, *hookspecs.ANNOUNCEMENTS):
        assert lines.count(f"### {name}") == 1, name
