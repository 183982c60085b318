"""``dog plugin new``: generates a small working plugin as a starting point for its author.

``plugin_projects/`` has one for each kind, called ``sample``, and in ``any/`` what they have in common, for a kind
called ``kind``. They are copied with these two words replaced, in names of files too.
"""

from __future__ import annotations

import importlib.metadata
import json
import re
import shlex
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Annotated

from typer import Argument, Typer

from sheepdog.plugins import KINDS, list_plugins, plugin_packages
from sheepdog_cli.dog.commands import RESERVED
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_EXISTS, complain, fail, misuse
from sheepdog_cli.dog.suggestions import one_of

PROJECTS = files("sheepdog_cli") / "plugin_projects"
SHEEPDOG = "sheepdog-cli[all]"  # what the project's CI installs, unless this Sheepdog came from a VCS URL
LEFT_OUT = ("__pycache__", ".pyc")

app = Typer()


@app.command("new", context_settings=classic("h"))
def new(
    kind: Annotated[str, Argument(metavar=f"<{'|'.join(KINDS)}>", autocompletion=one_of(KINDS))],
    word: Annotated[str | None, Argument(metavar="<name>")] = None,
    place: Annotated[str, Argument(metavar="[directory]")] = "",
) -> None:
    """Generate a working project for a new plugin."""
    kind = understood_kind(kind)
    if word is None:
        misuse(f"Specify a name for the plugin, for example: dog plugin new {kind} mystore")
    name = understood_name(kind, word)
    refuse_taken(kind, name)
    directory = Path(place or distribution(kind, name))
    if directory.exists() and not (directory.is_dir() and not any(directory.iterdir())):
        fail(f"{directory} exists already; name another directory: dog plugin new {kind} {name} DIRECTORY", EXIT_EXISTS)
    try:
        for source in (PROJECTS / "any", PROJECTS / kind):
            copy(source, directory, kind, name)
    except OSError as error:
        fail(f"Cannot write {error.filename or directory}: {error.strerror}")
    print(f"{directory} contains the new {kind} plugin {name}. To install and test it:")
    print(f"    cd {shlex.quote(str(directory))} && pip install -e '.[test]' && pytest")


def understood_kind(word: str) -> str:
    """The kind of plugin that the word names, such as ``front-end``. Any other word is a usage error."""
    import difflib

    kind = re.sub(r"[-_\s]", "", word).lower()
    if kind in KINDS:
        return kind
    near = difflib.get_close_matches(kind, KINDS, n=1)
    meant = f"; did you mean {near[0]}?" if near else ""
    misuse(f"There is no kind of plugin called '{word}'{meant}", f"The kinds are {', '.join(KINDS)}")


def understood_name(kind: str, word: str) -> str:
    """Turns the word into a valid module name, and reports a change. A word that yields none is a usage error."""
    name = re.sub(r"[-_.\s]+", "_", word.lower()).strip("_").removeprefix(f"sheepdog_{kind}_")
    if not re.fullmatch(r"[a-z0-9_]+", name):
        misuse(f"Invalid plugin name '{word}': use the letters a to z, digits and '_'")
    if name != word:
        complain(f"The plugin is called {name}, since a Python module cannot have the name '{word}'")
    return name


def distribution(kind: str, name: str) -> str:
    """The name of the plugin's distribution."""
    return f"sheepdog-{kind}-{name}".replace("_", "-")


def refuse_taken(kind: str, name: str) -> None:
    """Ends the command if an installed plugin has the name."""
    if kind == "command" and name in RESERVED:
        fail(f"dog has a command {name} already; choose another name", EXIT_EXISTS)
    for row in list_plugins([kind]):
        if row.name == name:
            fail(f"{row.distribution} has a {kind} plugin {name} already; choose another name", EXIT_EXISTS)
    if f"sheepdog_{kind}_{name}" in plugin_packages():
        fail(f"The package sheepdog_{kind}_{name} is installed already; choose another name", EXIT_EXISTS)


def copy(source: Traversable, target: Path, kind: str, name: str) -> None:
    """Copies the template ``source`` to ``target``, substituting this kind and name."""
    if source.is_dir():
        target.mkdir(parents=True, exist_ok=True)
        for entry in source.iterdir():
            if not entry.name.endswith(LEFT_OUT):
                copy(entry, target / renamed(entry.name, kind, name), kind, name)
        return
    text = renamed(source.read_text(encoding="utf-8"), kind, name)
    target.write_text(text.replace(SHEEPDOG, sheepdog_source()), encoding="utf-8")


def renamed(text: str, kind: str, name: str) -> str:
    """Substitutes the plugin's kind and name in a text of the template."""
    words = {
        "sample": name,
        "SAMPLE": name.upper(),
        "sheepdog_kind": f"sheepdog_{kind}",
        "sheepdog.kind": f"sheepdog.{kind}",
    }
    words |= dict.fromkeys(("sheepdog-kind-sample", f"sheepdog-{kind}-sample"), distribution(kind, name))
    longest_first = sorted(words, key=len, reverse=True)
    return re.sub("|".join(map(re.escape, longest_first)), lambda found: words[found[0]], text)


def sheepdog_source() -> str:
    """What pip can install this Sheepdog from, also on other machines."""
    record = importlib.metadata.distribution("sheepdog-core").read_text("direct_url.json")
    origin = json.loads(record or "{}")
    if "vcs_info" not in origin or origin["url"].startswith("file:"):
        return SHEEPDOG
    return f"{origin['vcs_info']['vcs']}+{origin['url']}"
