"""Rules about the code itself: which way imports point, what files may contain, what is documented."""

import ast
import functools
import os
import re
import stat
import subprocess
import tomllib
from pathlib import Path

import pytest

from . import syntax

CHECKOUT = Path(__file__).resolve().parents[2]
CORE = CHECKOUT / "core" / "src" / "sheepdog"
PYTHON_LINES_MAX = 700
SKIPPED_DIRECTORIES = {".git", ".venv", ".tox", "__pycache__", ".hypothesis", "build", "dist", "node_modules"}
PLUGIN_DIRECTORIES = sorted(path.parent for path in (CHECKOUT / "plugins").glob("*/pyproject.toml"))


def files(*suffixes):
    """Every file of the checkout that is meant to be kept, in order."""
    for directory, names, found in os.walk(CHECKOUT):
        names[:] = sorted(
            name
            for name in names
            if name not in SKIPPED_DIRECTORIES and not name.endswith((".egg-info", "_cache")) and name[:1] != "."
        )
        for name in sorted(found):
            if not suffixes or name.endswith(suffixes):
                yield Path(directory) / name


def parse(path):
    """Not cached: kept trees would slow down every later garbage collection. The rules look at the text first."""
    return syntax.parse(path.read_text(encoding="utf-8"))


def containing(paths, *words):
    return [path for path in paths if any(map(path.read_text(encoding="utf-8").__contains__, words))]


IMPORT = re.compile(r"\n *(?:from ([\w.]+) )?import (\([^)]*\)|.*)")


@functools.cache
def possible_imports(path):
    """Every module that ``imports`` finds, and a few more, from the text alone."""
    text = re.sub("#.*", "", "\n" + path.read_text(encoding="utf-8"))
    return {
        module
        for source, names in IMPORT.findall(text)
        for name in re.findall(r"[\w.]+", names)
        for module in ((source, f"{source}.{name}") if source else (name,))
    }


@functools.cache
def imports(path, *, type_checking=True):
    """(line, module) of every import in a file; those under TYPE_CHECKING can be left out."""
    found = []

    def visit(node):
        if isinstance(node, ast.If) and not type_checking and "TYPE_CHECKING" in ast.dump(node.test):
            for child in node.orelse:
                visit(child)
            return
        if isinstance(node, ast.Import):
            found.extend((node.lineno, name.name) for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            found.append((node.lineno, node.module))
            found.extend((node.lineno, f"{node.module}.{name.name}") for name in node.names)
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):  # an expression holds no statement
                visit(child)

    visit(parse(path))
    return found


def is_in(module, packages):
    return f"{module}.".startswith(tuple(f"{package}." for package in packages))


def offenders(paths, forbidden, *, allowed=(), type_checking=False):
    """What these files import although they must not, as "file:line module"."""
    return [
        f"{path.relative_to(CHECKOUT)}:{line} {module}"
        for path in paths
        if any(is_in(module, forbidden) and not is_in(module, allowed) for module in possible_imports(path))
        for line, module in imports(path, type_checking=type_checking)
        if is_in(module, forbidden) and not is_in(module, allowed)
    ]


def room(name):
    return sorted((CORE / name).rglob("*.py"))


PLUGIN_PACKAGES = [path.name for plugin in PLUGIN_DIRECTORIES for path in (plugin / "src").iterdir() if path.is_dir()]


def command_sources(plugin):
    """The files with a plugin's commands for dog: its module or package ``commands``."""
    return sorted([*plugin.glob("src/*/commands.py"), *plugin.glob("src/*/commands/**/*.py")])


@pytest.mark.parametrize("plugin", list(filter(command_sources, PLUGIN_DIRECTORIES)), ids=lambda path: path.name)
def test_commands_import_public_modules_only(plugin):
    """A plugin's commands also see the client library and ``sheepdog_cli.api``. Its other code runs without dog."""
    own = [path.name for path in (plugin / "src").iterdir()]
    commands = command_sources(plugin)
    others = [path for path in (plugin / "src").rglob("*.py") if path not in commands]
    allowed = ["sheepdog.api", "sheepdog.client", "sheepdog.errors", "sheepdog_cli.api", *own]

    assert (
        offenders(commands, ["sheepdog", "sheepdog_cli", *PLUGIN_PACKAGES], allowed=allowed, type_checking=True) == []
    )
    assert offenders(others, ["typer", *(f"{name}.commands" for name in own)], type_checking=True) == []


@pytest.mark.parametrize("plugin", PLUGIN_DIRECTORIES, ids=lambda path: path.name)
def test_plugins_import_the_api_only(plugin):
    """A plugin sees ``sheepdog.api``, the management API and itself: no other part of core, and no other plugin.

    A plugin that has only commands never runs in the daemon, and sees the whole client library.
    """
    own = [path.name for path in (plugin / "src").iterdir()]
    sources = [path for path in sorted((plugin / "src").rglob("*.py")) if path not in command_sources(plugin)]

    assert sources
    forbidden = ["sheepdog", "sheepdog_cli", *PLUGIN_PACKAGES]
    bare = ["sheepdog.api", "sheepdog.client.management", *own]
    if plugin.name.startswith("module_"):
        bare += ["sheepdog.modules"]
    if set(tomllib.loads((plugin / "pyproject.toml").read_text())["project"]["entry-points"]) == {"sheepdog.command"}:
        bare += ["sheepdog.client", "sheepdog.errors"]
    found = offenders(sources, forbidden, allowed=bare, type_checking=True)
    assert [line for line in found if not line.endswith(" sheepdog")] == []


def test_built_ins_see_what_plugins_see():
    """What core ships as plugins is written against the plugin interface, with no private door into the daemon."""
    forbidden = [f"sheepdog.{name}" for name in ("daemon", "client", "wire", "plugins", "testing", "model")]
    assert offenders(room("builtin"), [*forbidden, "sheepdog_cli", *PLUGIN_PACKAGES], type_checking=True) == []


@pytest.mark.parametrize(
    ("name", "forbidden"),
    [
        ("model", ["wire", "contracts", "daemon", "client", "builtin", "plugins", "api", "testing"]),
        ("wire", ["daemon", "client", "builtin", "plugins", "api", "testing"]),
        ("contracts", ["wire", "daemon", "client", "builtin", "plugins", "api", "testing"]),
        ("client", ["daemon", "builtin", "testing"]),
        ("daemon", ["client", "testing"]),
    ],
)
def test_core_points_one_way(name, forbidden):
    """daemon, client -> wire, model, contracts -> errors; nothing points back."""
    assert room(name)
    assert offenders(room(name), [f"sheepdog.{other}" for other in forbidden]) == []


def test_offending_imports_are_found():
    """The look at the text hides nothing from the rules: it has each import of files with many forms of them."""
    for path in [CORE / "api.py", CORE / "plugins.py", Path(__file__), *room("builtin")]:
        assert {module for _, module in imports(path)} <= possible_imports(path), path
    assert offenders([CORE / "plugins.py"], ["pluggy"], type_checking=True)


def test_errors_stand_at_the_bottom():
    """``sheepdog.errors`` imports nothing of ours."""
    assert offenders([CORE / "errors.py"], ["sheepdog"]) == []


def test_core_knows_no_plugin():
    """Core imports no plugin, no command line, and no library that only these need."""
    forbidden = [
        *PLUGIN_PACKAGES,
        "sheepdog_cli",
        "typer",
        "pyroute2",
        "kazoo",
        "etcd3",
        "pysyncobj",
        "pyeclib",
    ]
    sources = sorted(CORE.rglob("*.py"))

    assert offenders(sources, forbidden, type_checking=True) == []


def test_core_is_tested_alone():
    """Tests of core that cannot even be imported without a plugin are left out where core is installed alone."""
    directory = CHECKOUT / "core" / "tests" / "daemon"
    left_out = set(re.findall(r'"([\w/]*test_\w+\.py)"', (directory / "conftest.py").read_text(encoding="utf-8")))

    @functools.cache
    def wanted(path):
        names = set()
        for node in parse(path).body:  # what stands deeper is met when it is asked for
            if isinstance(node, ast.ImportFrom) and node.level:
                names |= wanted(path.parents[node.level - 1] / f"{node.module.replace('.', '/')}.py")
            elif isinstance(node, ast.ImportFrom):
                names.add(node.module)
            elif isinstance(node, ast.Import):
                names.update(name.name for name in node.names)
        return names

    plugins = {path.parent.name for path in (CHECKOUT / "plugins").glob("*/src/*/__init__.py")}
    needing = {str(path.relative_to(directory)) for path in directory.rglob("test_*.py") if wanted(path) & plugins}

    assert plugins
    assert needing
    assert needing - left_out == set()


def test_protocol_numbers_are_declared_in_wire():
    """The client and the command line take opcodes and result codes from ``sheepdog.wire``, and restate none."""
    sources = [*room("client"), *(CHECKOUT / "cli" / "src").rglob("*.py")]
    restated = re.compile(r"^_?(?:OP|RESULT)_\w+ = \d", re.MULTILINE)

    assert [path.name for path in sources if restated.search(path.read_text(encoding="utf-8"))] == []


def test_pluggy_and_stevedore_have_one_home():
    """Both are used in ``sheepdog/plugins.py`` alone, so nothing else depends on how plugins are found."""
    sources = [path for path in files(".py") if path != CORE / "plugins.py" and "src" in path.parts]

    assert offenders(sources, ["pluggy", "stevedore"], type_checking=True) == []


def test_pure_rooms_do_no_io():
    """model and wire compute; they open, wait for and start nothing."""
    forbidden = ["anyio", "asyncio", "socket", "selectors", "threading", "subprocess", "pathlib", "tempfile", "trio"]

    assert offenders([*room("model"), *room("wire")], forbidden) == []


def test_daemon_takes_time_and_chance_from_services():
    """The daemon asks its services for time and randomness, so that a simulation can own both."""
    found = []
    for path in containing(room("daemon"), "time.time(", "time.monotonic(", "time.sleep(", "random.rand"):
        if path.name in {"clock.py", "spawner.py", "session.py", "loop_watch.py"}:
            continue
        for node in ast.walk(parse(path)):
            if isinstance(node, ast.Call):
                called = ast.unparse(node.func)
                if called in {"time.time", "time.monotonic", "time.sleep", "random.random", "random.randrange"}:
                    found.append(f"{path.relative_to(CHECKOUT)}:{node.lineno} {called}")

    assert found == []


def test_a_full_disk_has_one_definition():
    """Source asks ``is_full``, which also knows a full quota. It may raise or answer ENOSPC, but not look for it."""
    looks = re.compile(r"(?:[=!]= |\bcase |(?:\bin |set\(|= )[({\[]\s*(?:errno\.\w+,\s*)*)errno\.ENOSPC")
    sources = [path for path in files(".py") if "src" in path.parts and path != CORE / "toolkit" / "file_access.py"]

    assert looks.search("if error.errno == errno.ENOSPC:")
    assert [path for path in containing(sources, "ENOSPC") if looks.search(path.read_text(encoding="utf-8"))] == []


# The words are put together here, so that this file does not contain them.
FORBIDDEN = {
    "a path of somebody's machine": r"(?<![\w.])/(?:wo" + r"rk|fa" + r"rm)/",
    "a stub": "NotImplemented" + r"Error\b",
    "a postponed piece": r"\b(?:TO" + r"DO|FIX" + r"ME|XX" + r"X)\b",
    "a number of somebody's tracker": r"\bissue\s#?\d+",
    "how the text was made": r"\b(?:sub" + r"agent|LL" + r"M|Cla" + r"ude|Chat" + r"GPT)s?\b",
    "a test that cannot fail": r"\bassert Tr" + r"ue\b|mark\.xf" + r"ail\b",
}


def test_forbidden_words():
    """No stub, no postponed piece, no machine's own path, no test that cannot fail."""
    found = []
    # A search is many times faster if its pattern begins with letters.
    quick = {what: re.compile(re.sub(r"^(\\b|\(\?<!.*?\))", "", pattern)) for what, pattern in FORBIDDEN.items()}
    for path in files(".py", ".md", ".toml", ".ini", ".cfg", ".sh", ".yml", ".txt"):
        text = path.read_text(encoding="utf-8")
        present = {what: pattern for what, pattern in FORBIDDEN.items() if quick[what].search(text)}
        for number, line in enumerate(text.splitlines() if present else (), start=1):
            for what, pattern in present.items():
                if re.search(pattern, line):
                    found.append(f"{path.relative_to(CHECKOUT)}:{number}: {what}: {line.strip()[:80]}")

    assert found == []


def test_ci_skips_nothing_that_it_can_provide():
    """A test that lacks a program or cannot mount calls ``missing_service``, which fails in CI."""
    skip = re.compile(r"pytest\.(?:mark\.)?skip(?:if)?\(.*(?:mount|installed\"|Debian|which\(|\b(?:reason|lacking)\))")
    found = [
        f"{path.relative_to(CHECKOUT)}: {match[0]}"
        for path in files(".py")
        if "tests" in path.relative_to(CHECKOUT).parts
        for match in skip.finditer(path.read_text(encoding="utf-8"))
    ]

    assert found == []


def test_files_are_short():
    """A Python file that grows beyond this has probably found a second purpose."""
    long = {
        str(path.relative_to(CHECKOUT)): count
        for path in files(".py")
        if (count := len(path.read_text(encoding="utf-8").splitlines())) > PYTHON_LINES_MAX
    }

    assert long == {}


def definitions(tree, *, inside=""):
    """(qualified name, node) of public classes and functions, methods included."""
    for node in tree.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and not node.name.startswith("_"):
            yield f"{inside}{node.name}", node
            if isinstance(node, ast.ClassDef):
                yield from definitions(node, inside=f"{inside}{node.name}.")


def test_modules_open_with_prose():
    """Every module that is installed says first what it is for."""
    silent = [
        str(path.relative_to(CHECKOUT))
        for path in files(".py")
        if "src" in path.parts and (text := path.read_text(encoding="utf-8").strip()) and not re.match(r'"""\w', text)
        if not ast.get_docstring(parse(path))
    ]

    assert silent == []


def test_contracts_are_documented():
    """Each public class of the contracts has a docstring, and so has each method that a plugin must write."""
    silent = []
    for path in room("contracts"):
        for name, node in definitions(parse(path)):
            abstract = any("abstractmethod" in ast.unparse(mark) for mark in getattr(node, "decorator_list", ()))
            if not ast.get_docstring(node) and (isinstance(node, ast.ClassDef) or abstract):
                silent.append(f"{path.name}: {name}")

    assert silent == []


def test_hooks_are_in_the_guide():
    """docs/reference/plugins.md names every hook and every kind of plugin."""
    from sheepdog import plugins
    from sheepdog.contracts import hookspecs

    guide = (CHECKOUT / "docs" / "reference" / "plugins.md").read_text()
    for hook in hookspecs.MAKERS + hookspecs.READERS + hookspecs.ANNOUNCEMENTS:
        assert f"`{hook}(" in guide, hook
    for kind in plugins.KINDS.values():
        assert f"`{kind.group}`" in guide, kind


def test_the_command_api_is_in_the_guide():
    """docs/reference/plugins.md names everything that a command plugin may import from the command line."""
    from sheepdog_cli import api

    guide = (CHECKOUT / "docs" / "reference" / "plugins.md").read_text()

    assert [name for name in api.__all__ if f"`{name}`" not in guide] == []


def test_api_exports_the_contracts():
    """Whatever a contract module defines in public is to be had once, from ``sheepdog.api`` or ``.modules``."""
    from sheepdog import api, modules

    names = [*api.__all__, *modules.__all__]
    assert len(set(names)) == len(names)
    missing = []
    for path in room("contracts"):
        if path.stem in {"__init__", "hookspecs"}:
            continue
        for node in parse(path).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_") and node.name not in names:
                missing.append(f"{path.name}: {node.name}")
    for node in ast.parse((CORE / "errors.py").read_text()).body:
        if isinstance(node, ast.ClassDef) and node.name not in names:
            missing.append(f"errors.py: {node.name}")
    assert missing == []


def test_the_walk_is_true():
    """Each method that docs/internals/data-path.md names is defined in a file that the page names."""
    daemon = CORE / "daemon"
    walk = (CHECKOUT / "docs" / "internals" / "data-path.md").read_text()
    named = re.findall(r"`([A-Z]\w+\.\w+)`", walk)
    known = {
        f"{node.name}.{method.name}": path.relative_to(daemon).as_posix()
        for path in containing(room("daemon"), *(f"class {name.partition('.')[0]}" for name in named))
        for node in parse(path).body
        if isinstance(node, ast.ClassDef)
        for method in node.body
        if isinstance(method, ast.FunctionDef)
    }
    files_named = re.findall(r"`((?:data|control|repair|edges)/[\w/]+\.py)`", walk)

    assert len(named) > 10
    assert [name for name in named if known.get(name) not in files_named] == []
    assert [name for name in files_named if not (daemon / name).exists()] == []


def distributions():
    for path in [CHECKOUT / "core", CHECKOUT / "cli", *PLUGIN_DIRECTORIES]:
        yield path, tomllib.loads((path / "pyproject.toml").read_text())["project"]


def test_nothing_asks_for_a_distribution():
    """The README's installation has one distribution, so code cannot look up those of the parts by their names."""
    parts = [project["name"] for _, project in distributions() if project["name"] != "sheepdog-core"]
    lookup = re.compile(
        rf"\b(?:version|distribution|metadata|requires|files)\(\s*f?[\"'](?:{'|'.join(parts)}|sheepdog-{{)"
    )
    sources = [path for path in files(".py") if "src" in path.parts and "integrations" not in path.parts]

    assert [str(path) for path in sources if lookup.search(path.read_text(encoding="utf-8"))] == []


def test_one_version():
    """All distributions carry one version and want each other in exactly that version."""
    versions = {project["version"] for _, project in distributions()}
    assert len(versions) == 1
    (version,) = versions
    for path, project in distributions():
        for requirement in project.get("dependencies", ()):
            if requirement.startswith("sheepdog-"):
                assert requirement.endswith(f"=={version}"), (path, requirement)


def test_distributions_are_alike():
    """Name, module and entry points of a plugin follow from its directory; types are published with each."""
    for path, project in distributions():
        name = path.name.replace("_", "-")
        assert project["name"] == f"sheepdog-{name}"
        assert project["requires-python"] == (">=3.11" if path.name == "core" else ">=3.14")
        assert project["license"] == "Apache-2.0"
        package = "sheepdog" if path.name == "core" else f"sheepdog_{path.name}"
        assert (path / "src" / package / "py.typed").exists(), path
        for group, entries in project.get("entry-points", {}).items():
            if path.name not in {"core", "cli"}:
                assert group in (f"sheepdog.{path.name.partition('_')[0]}", "sheepdog.command")
                assert {module.partition(".")[0] for module in entries.values()} == {package}


def test_first_screen_of_the_readme():
    """The two commands stand where a reader sees them without scrolling, and both can be run."""
    screen = (CHECKOUT / "README.md").read_text().splitlines()[:25]
    for command in ("demo", "check"):
        assert any(line.strip().startswith(f"./{command}") for line in screen), command
        assert (CHECKOUT / command).stat().st_mode & stat.S_IXUSR
    assert (CHECKOUT / ".ci" / "run").stat().st_mode & stat.S_IXUSR


def test_ci_script_is_a_shell_script():
    """bash can read it."""
    subprocess.run(["bash", "-n", str(CHECKOUT / ".ci" / "run")], check=True)


def test_tests_say_what_they_defend():
    """Every test has a docstring."""
    doubtful = re.compile(r'def test_(?!\w+\([^()]*\)(?: -> None)?:\n +"""[^\s"])')
    silent = []
    for path in files(".py"):
        if not (path.name.startswith("test_") or path.parent.name == "kits"):
            continue
        if not doubtful.search(path.read_text(encoding="utf-8")):
            continue
        for name, node in definitions(parse(path)):
            short = name.rpartition(".")[2]
            if short.startswith("test_") and not isinstance(node, ast.ClassDef) and not ast.get_docstring(node):
                silent.append(f"{path.relative_to(CHECKOUT)}: {name}")

    assert silent == []


def test_placement_is_computed_in_one_place():
    """Only ``model`` asks a ring for an object. Other code would miss anchors and disk classes."""
    found = [
        f"{path.relative_to(CHECKOUT)}:{node.lineno}"
        for path in containing(files(".py"), ".holders(", ".holders_from(")
        if "src" in path.relative_to(CHECKOUT).parts and path.parent != CORE / "model"
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("holders", "holders_from")
    ]

    assert not found, "use Placing.nodes_of, or Placement.replica_nodes_in in the daemon"
