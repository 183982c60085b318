"""Plugins of others, with the real programs: one of each kind works, and whatever may be
wrong with a plugin is said in words, with an exit code, before anything is opened.

Distributions are directories on PYTHONPATH: modules and the metadata that pip would have written.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from sheepdog.client.orders import order
from sheepdog.testing.processes.cluster import HOST, SheepCluster, reserve_port, run_python, wait_until

ACME = Path(__file__).parents[2] / "support" / "acme_plugins"  # one of each kind, and a store in a database
EMPTY = "SHEEPDOG_API = (1, 0)\n"
BOMB = "raise SystemExit('imported')\n"
FUTURE = "SHEEPDOG_API = (2, 0)\n"
CLAIMANT = """
from acme_redundancy import MirrorFactory, hookimpl
SHEEPDOG_API = (1, 0)
class Claimant(MirrorFactory):
    def accepts(self, policy):
        return True
    def scheme(self, policy, shards):
        raise SystemExit("somebody else's volumes")
@hookimpl
def sheepdog_redundancy():
    return Claimant()
"""
NEEDY = "import no_such_library_of_acme\n"


class Site:
    """Where distributions are installed, and the environment of programs that see them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        search = os.pathsep.join(filter(None, (str(path), str(ACME), os.environ.get("PYTHONPATH"))))
        self.environment = {**os.environ, "PYTHONPATH": search, "ACME_DIARY": str(path / "diary")}

    def install(
        self,
        distribution: str,
        *entries: tuple[str, str, str],
        source: str | None = None,
        requires: tuple[str, ...] = (),
    ) -> None:
        """``entries``: kind, name and module of each plugin; ``source``: of modules that do not exist yet."""
        info = self.path / f"{distribution.replace('-', '_')}-0.9.dist-info"
        info.mkdir()
        needs = "".join(f"Requires-Dist: {name}\n" for name in requires)
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {distribution}\nVersion: 0.9\n{needs}")
        (info / "entry_points.txt").write_text(
            "\n".join(f"[sheepdog.{kind}]\n{name} = {module}\n" for kind, name, module in entries)
        )
        if source is not None:
            for _, _, module in entries:
                (self.path / f"{module}.py").write_text(source)

    def run(self, program: str, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            run_python(f"sheepdog_cli.{program}", *words),
            capture_output=True, text=True, timeout=60, check=False, env=self.environment,
        )  # fmt: skip


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path / "site")


@pytest.fixture
def broken(site: Site) -> Site:
    """Four distributions with something wrong each."""
    site.install("acme-one", ("store", "twice", "acme_one"), ("cluster", "twice", "acme_one"), source=BOMB)
    site.install("acme-two", ("store", "twice", "acme_two"), ("cluster", "twice", "acme_two"), source=BOMB)
    site.install(
        "acme-needy", ("store", "needy", "acme_needy"), ("frontend", "needy", "acme_needy"),
        source=NEEDY, requires=("no-such-library-of-acme",),
    )  # fmt: skip
    site.install("acme-future", ("transport", "future", "acme_future"), source=FUTURE)
    site.install("acme-empty", ("store", "empty", "acme_empty"), source=EMPTY)
    return site


def test_listing_imports_nothing(broken: Site) -> None:
    """``dog plugin list``: kind, name, distribution, version and state of each plugin, the broken ones included."""
    listed = broken.run("dog", "plugin", "list", "-r")

    assert (listed.returncode, listed.stderr) == (0, "")
    rows = listed.stdout.splitlines()
    for row in (
        "store twice acme-one 0.9 ambiguous",
        "store twice acme-two 0.9 ambiguous",
        "store needy acme-needy 0.9 needs no-such-library-of-acme",
        "transport future acme-future 0.9 ok",
    ):
        assert row in rows
    assert any(row.startswith("store plain sheepdog-store-plain ") and row.endswith(" ok") for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--store", "trea"], "did you mean 'tree'? Otherwise: pip install sheepdog-store-trea"),
        (["-c", "nosuch:x"], "pip install sheepdog-cluster-nosuch"),
        (["-c", "twice:x"], "cluster plugin 'twice' is claimed by acme-one and acme-two; uninstall all but one"),
        (
            ["--store", "needy"],
            "the library 'no_such_library_of_acme' is missing; try: pip install --force-reinstall acme",
        ),
        (["--frontend", "needy:x"], "frontend plugin 'needy' of acme-needy cannot be imported: the library"),
        (["--frontend", "nosuch"], "try: pip install sheepdog-frontend-nosuch"),
        (["--transport", "future"], "was written for plugin API 2.0, this is 1.6; install a compatible release"),
        (["--store", "empty"], "does not implement sheepdog_object_store; is it marked with sheepdog.api.hookimpl?"),
        (["--nbd", "nonsense"], "nbd: 'nonsense' is not an address"),
    ],
)
def test_wrong_plugins(broken: Site, tmp_path: Path, words: list[str], message: str) -> None:
    """sheep ends with 1, says what is wrong and what to do, without a traceback."""
    base = tmp_path / "store"
    driver = [] if "-c" in words else ["-c", f"local:{tmp_path / 'cluster'}"]
    with reserve_port() as holder:
        port = str(holder.getsockname()[1])
        ended = broken.run("sheep", "-f", *driver, "-b", HOST, "-p", port, *words, str(base))

    said = ended.stdout + ended.stderr
    if (base / "sheep.log").exists():
        said += (base / "sheep.log").read_text()
    assert ended.returncode == 1
    assert message in said
    assert "Traceback" not in said
    assert not list(base.rglob("*[0-9a-f]" * 16))


@pytest.fixture
def acme(site: Site) -> Site:
    """One plugin of each kind, written from the guide of release 0.1.0."""
    site.install(
        "acme-all",
        ("cluster", "alone", "acme_cluster"), ("store", "byvolume", "acme_store"),
        ("transport", "streams", "acme_transport"), ("frontend", "heads", "acme_frontend"),
        ("observer", "diary", "acme_observer"), ("redundancy", "mirror", "acme_redundancy"),
        ("store", "database", "acme_database"),
    )  # fmt: skip
    return site


@pytest.fixture
def start(acme: Site, tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Starts a sheep in the foreground; it ends with the test."""
    processes: list[subprocess.Popen[bytes]] = []

    def run(*words: str) -> subprocess.Popen[bytes]:
        with (tmp_path / "log").open("ab") as log:
            process = subprocess.Popen(
                run_python("sheepdog_cli.sheep", "-f", "-n", "-l", "dst=stdout", *words),
                env=acme.environment, stdout=log, stderr=log,
            )  # fmt: skip
        processes.append(process)
        return process

    yield run
    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.processes
def test_plugins_of_each_kind(acme: Site, tmp_path: Path, start: Callable[..., subprocess.Popen[bytes]]) -> None:
    """A sheep works with third-party plugins alone: driver, store, transport, redundancy and front end.

    The observer gets its announcements, and its exceptions do no harm.
    """
    base = tmp_path / "store"
    head = f"unix:{tmp_path}/heads"
    with reserve_port() as holder:
        port = str(holder.getsockname()[1])
        process = start(
            "-c", "alone", "--store", "byvolume", "--transport", "streams", "--redundancy", "mirror",
            "--frontend", f"heads:{head},4", "-b", HOST, "-p", port, "-P", str(tmp_path / "pid"), str(base),
        )  # fmt: skip
        wait_until(lambda: (tmp_path / "pid").exists(), "the sheep")
        assert acme.run("dog", "cluster", "format", "-c", "1", "-b", "byvolume", "-p", port).returncode == 0
        assert acme.run("dog", "vdi", "create", "one", "8M", "-p", port).returncode == 0
        written = subprocess.run(
            run_python("sheepdog_cli.dog", "vdi", "write", "one", "0", "4", "-p", port),
            input=b"acme", env=acme.environment, timeout=60, check=False,
        )  # fmt: skip
        assert written.returncode == 0
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(head.removeprefix("unix:"))
            told = b""
            while more := client.recv(100):
                told += more
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0

    assert told == f"one {b'acme'.hex()}\n".encode()
    stored = sorted(path.name for path in base.joinpath("obj").rglob("v?/*"))
    assert len(stored) == 2
    assert stored[1] == f"8{stored[0][1:8]}00000000"
    diary = (acme.path / "diary").read_text().splitlines()
    assert diary == ["started 0", "epoch 1 of 1", "stopped"]
    assert "an observer of sheepdog_started failed" in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.processes
def test_released_store(acme: Site, sheep_cluster: Callable[..., SheepCluster]) -> None:
    """The example store of release 0.1.0 has everything again after a restart."""
    with patch.dict(os.environ, acme.environment):
        cluster = sheep_cluster(1, store="database", thin=False)
        cluster.format()
        cluster.dog("vdi", "create", "disk", "8M")
        cluster.dog("vdi", "write", "disk", "0", "4", input=b"acme")
        cluster.restart(0)

        assert cluster.dog("vdi", "read", "disk", "0", "4").stdout == b"acme"
        assert list(cluster.sheep[0].directory.rglob("shards.sqlite"))


@pytest.mark.slow
def test_wrong_options_of_plugins(acme: Site, tmp_path: Path) -> None:
    """A plugin's own complaint about its options ends the sheep with 1 and stands in the log."""
    for words, message in (
        (["-c", "alone:together"], "alone: 'together': this driver has no options"),
        (["-c", "alone", "--frontend", "heads"], "heads: '': write ADDRESS,LENGTH"),
    ):
        base = tmp_path / "store"
        assert acme.run("sheep", "-f", *words, str(base)).returncode == 1
        assert message in (base / "sheep.log").read_text()


@pytest.mark.slow
@pytest.mark.processes
def test_a_stranger_changes_no_volume(site: Site, tmp_path: Path, sheep_cluster: Callable[..., SheepCluster]) -> None:
    """A plugin that is installed later and claims the erasure code of existing volumes is never used for them.

    New volumes may choose it for a code that has no plugin yet.
    """
    cluster = sheep_cluster(3, store="plain", redundancy="2:1")
    cluster.format()
    content = bytes(range(256)) * 4096
    cluster.dog("vdi", "create", "-c", "2:1", "disk", "8M")
    cluster.dog("vdi", "write", "disk", input=content)
    told = json.loads(cluster.dog("cluster", "info", "--json").stdout)
    assert told["redundancy_plugins"] == {"2:1": "ec"}
    for index in range(3):
        cluster.stop(index)

    site.install("acme-code", ("redundancy", "acme", "acme_code"), source=CLAIMANT)
    with patch.dict(os.environ, site.environment):
        for index in range(3):
            cluster.restart(index, wait=False)
        cluster.wait_members()
        assert cluster.dog("vdi", "read", "disk", "0", str(len(content))).stdout == content
        cluster.dog("vdi", "create", "-c", "2:1", "more", "8M")
        refused = cluster.dog("vdi", "create", "-c", "2:1", "--redundancy", "acme", "other", "8M", check=False)
        assert b"use ec in this cluster" in refused.stderr and refused.returncode == 1
        refused = cluster.dog("vdi", "create", "-c", "4:1", "other", "8M", check=False)
        assert b"0x21 is claimed by acme and ec" in refused.stderr and refused.returncode == 1
        refused = cluster.dog("vdi", "create", "-c", "2", "--redundancy", "ec", "other", "8M", check=False)
        assert refused.returncode == 64
        cluster.dog("cluster", "format", "-f", "-c", "2:1", "--redundancy", "ec")
        cluster.dog("vdi", "create", "new", "8M")


# ---- commands of dog

COMMAND = "from typer import Typer\nSHEEPDOG_API = (1, 2)\napp = Typer()\n"
GREETING = (
    COMMAND + "@app.command()\ndef greet(name: str, loud: bool = False):\n    'Say hello.'\n    print(name, loud)\n"
)
BROKEN_COMMANDS = {
    "needy": (NEEDY, "the library 'no_such_library_of_acme' is missing; try: pip install --force-reinstall acme-needy"),
    "future": (FUTURE, "was written for plugin API 2.0"),
    "empty": (EMPTY, "has no attribute 'app'"),
    "misnamed": (GREETING, "is not called 'misnamed' and has no command of that name"),
    "odd": (COMMAND + "@app.command()\ndef odd(number: complex): ...\n", "needs a 'parser'"),
}


@pytest.mark.slow
def test_broken_commands_do_no_harm(site: Site) -> None:
    """Each says what is wrong with it. The help, the other plugins and the built-in commands still work."""
    site.install("acme-greet", ("command", "greet", "acme_greet"), source=GREETING)
    site.install("acme-vdi", ("command", "vdi", "acme_vdi"), source=BOMB)
    for name, (source, _) in BROKEN_COMMANDS.items():
        site.install(f"acme-{name}", ("command", name, f"acme_{name}"), source=source)

    overview = site.run("dog", "--help")

    assert (overview.returncode, overview.stderr) == (0, "")
    assert "\n  greet                   say hello\n" in overview.stdout
    assert site.run("dog", "greet", "--lo", "you").stdout == "you True\n"
    assert site.run("dog", "vdi", "list", "-h").returncode == 0
    assert "command greet acme-greet 0.9 ok" in site.run("dog", "plugin", "list", "-r").stdout
    for name, (_, reason) in BROKEN_COMMANDS.items():
        refused = site.run("dog", name)
        assert f"cannot be loaded; 'dog {name}' shows the reason" in overview.stdout
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
        assert refused.stderr.startswith(f"'dog {name}' is not available: ") and reason in refused.stderr


def test_a_plugin_adds_a_command_to_a_group(site: Site) -> None:
    """It is listed behind the built-in ones, and replaces none. A broken one fails alone."""
    site.install("acme-greet", ("command", "node.greet", "acme_greet"), source=GREETING)
    site.install("acme-list", ("command", "node.list", "acme_list"), source=BOMB)
    site.install("acme-needy", ("command", "node.needy", "acme_needy"), source=NEEDY)

    overview, refused = site.run("dog", "--help"), site.run("dog", "node", "needy")

    assert (overview.returncode, overview.stderr) == (0, "")
    assert "\n  node greet              say hello\n" in overview.stdout and "node.greet" not in overview.stdout
    assert site.run("dog", "node", "greet", "you").stdout == "you False\n"
    assert site.run("dog", "node", "list", "-h").returncode == 0
    assert refused.returncode == 1 and refused.stderr.startswith("'dog node needy' is not available: ")


LATER = """
from typer import Typer
SHEEPDOG_API = (1, 2)
app = Typer(name="{0}")
app.command("zones", help="Count zones.")(lambda: print("zones of {0}"))
app.command("list", help="List racks.")(lambda: print("list of {0}"))
"""


@pytest.mark.slow
def test_a_plugin_wins_over_later_commands(site: Site) -> None:
    """Release 1.2 had left these names free. The built-in commands that the plugin lacks stay."""
    for name in ("status", "top", "store"):
        site.install(f"acme-{name}", ("command", name, f"acme_{name}"), source=LATER.format(name))

    overview = site.run("dog", "--help").stdout

    for name in ("status", "top", "store"):
        assert site.run("dog", name, "zones").stdout == f"zones of {name}\n"
    assert site.run("dog", "store", "list").stdout == "list of store\n"
    assert site.run("dog", "store", "export", "-h").stdout.startswith("Usage: dog store export")
    assert site.run("dog", "top", "-h").stdout.startswith("Usage: dog top [-s")
    assert overview.count("\n  store list ") == 1 and "store list              list racks" in overview


@pytest.mark.slow
def test_a_broken_plugin_leaves_the_later_commands(site: Site) -> None:
    """It must not keep an operator from ``dog store export``."""
    site.install("acme-store", ("command", "store", "acme_store"), source=NEEDY)

    built_in, its_own = site.run("dog", "store", "export", "-h"), site.run("dog", "store", "zones")

    assert built_in.stdout.startswith("Usage: dog store export") and "no_such_library_of_acme" in built_in.stderr
    assert its_own.returncode == 1 and its_own.stderr.startswith("'dog store' is not available: ")


@pytest.mark.slow
def test_a_new_command_passes_its_test(site: Site, tmp_path: Path) -> None:
    """What ``dog plugin new command`` writes runs against real sheep as it is."""
    project = tmp_path / "project"
    assert site.run("dog", "plugin", "new", "command", "mine", str(project)).returncode == 0
    source = (project / "src" / "sheepdog_command_mine" / "__init__.py").read_text()
    site.install("sheepdog-command-mine", ("command", "mine", "sheepdog_command_mine"), source=source)

    tested = subprocess.run(
        run_python("pytest", "-q"), cwd=project, env=site.environment, capture_output=True, text=True, timeout=240
    )

    assert "1 passed" in tested.stdout, tested.stdout


NOTING = """
from dataclasses import dataclass

from sheepdog.api import hookimpl
from sheepdog.modules import Command

SHEEPDOG_API = (1, 3)


class Note(Command):
    do = "note"
    text: str = ""


@dataclass
class Row:
    text: str = ""


@hookimpl
def sheepdog_module(context):
    table = context.table("notes", Row)

    async def note(command):
        await context.tables.change([table.change("only", Row(command.text))])
        return {"stored": table.records["only"].text}

    context.add_command(Note, note)
"""


@pytest.mark.slow
def test_an_uninstalled_module(site: Site, sheep_cluster) -> None:
    """Its rows make the cluster degraded, until the operator deletes them."""
    site.install("acme-notes", ("module", "notes", "acme_notes"), source=NOTING)
    with patch.dict(os.environ, site.environment):
        cluster = sheep_cluster(1)
        cluster.format()
        with cluster.connect(0) as connection:
            assert order(connection.request, "note", text="kept") == {"stored": "kept"}
        cluster.stop(0)
        shutil.rmtree(site.path / "acme_notes-0.9.dist-info")
        cluster.restart(0)
        cluster.wait_members()

    def health() -> bytes:
        return cluster.dog("cluster", "health", check=False).stdout

    wait_until(lambda: b"dog plugin forget notes" in health(), "the finding")
    cluster.dog("plugin", "forget", "notes", input=b"no\n")
    assert b"has no state" in cluster.dog("plugin", "forget", "other", check=False).stderr
    cluster.dog("plugin", "forget", "-f", "Notes")

    wait_until(lambda: b"module" not in health(), "the end of the finding")
