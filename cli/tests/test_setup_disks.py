"""``sheep init`` and ``sheep join`` destroy nothing, and write nothing before all their arguments are checked."""

import io
import sys
from dataclasses import replace

import pytest

from sheepdog.model.node import Node, NodeId, default_zone, parse_address
from sheepdog.testing.processes.sheep import ports_in_a_row
from sheepdog.toolkit import textfiles
from sheepdog_cli.sheep.main import BadUsage, parse
from sheepdog_cli.sheep.options import help_text
from sheepdog_cli.sheep.setup import command, other, sheep
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.host import Host
from sheepdog_cli.sheep.setup.token import Token
from sheepdog_cli.sheep.setup.zones import with_zone
from sheepdog_cli.typed_paths import absolute, in_command

HERE = "127.0.0.1"


class Started(Exception):
    """The setup has got as far as the start of the sheep."""


@pytest.fixture(params=["init", "join"])
def set_up(request, tmp_path, monkeypatch, capsys):
    """Runs the command in an empty directory. Returns its error, or ``None`` if it would start the sheep."""

    def start(*_):
        raise Started

    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "etc" / "sheep.toml"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.setattr(Host, "start", start)
    monkeypatch.setattr(sheep, "health", lambda _: {})
    monkeypatch.setattr(other, "_examine_cluster", lambda *_, **__: [])
    verb = ["init", "--driver", "local"] if request.param == "init" else ["join", str(Token("local", (f"{HERE}:1",)))]
    with ports_in_a_row(2) as port:

        def set_up(*words):
            place = [] if {"--directory", "--processes"} & set(words) else ["--directory", "data"]
            try:
                code = command.main([*verb, "--yes", "--address", HERE, "--port", str(port), *place, *words])
            except Started:
                return None
            assert code == 1
            return capsys.readouterr().err

        yield set_up


def write(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("the only copy")


@pytest.mark.parametrize(
    ("files", "words", "said"),
    [
        (["disk/images/old.qcow2"], "--disk disk", "contains files (images/old.qcow2)"),
        ([f"disk/{name}" for name in "abcd"], "--disk disk", "and more)"),
        (["disk/sheepdog.id", "disk/packs/index"], "--disk disk", "add --erase"),
        (["disk/a"], "--disk new --disk disk", "contains files (a)"),
        (["data/obj/notes.txt"], "", "contains files (notes.txt)"),
        (["data/config"], "", "contains config, which a node would overwrite"),
        (["data/sums/2026.txt"], "", "contains sums"),
        (["two/obj/a"], "--processes --disk one --disk two", "contains files (a)"),
        (["sdb"], "--disk sdb", "neither a directory nor a block device"),
        (["data"], "", "is not a directory"),
        (["etc"], "", "is not a directory"),
        ([], "--disk /dev/no-such-disk", "there is no block device"),
        (["disk/a"], "--erase --disk disk --directory disk/base", "a new node erases its disks; separate them"),
        (["etc/a"], "--erase --disk etc", "sheep.toml, and a new node erases"),
        (["disk/a"], "--erase --disk disk --disk disk/inner", "overlap"),
        (["disk/a"], "--erase --disk disk --zone x", "invalid --zone"),
        (["disk/a"], "--erase --disk disk --nbd-group root", "--nbd-group is for"),
        (["disk/a", "data/epoch/00000001"], "--erase --disk disk", "former cluster member"),
    ],
)
def test_refusal_changes_nothing(set_up, tmp_path, files, words, said):
    """``--yes`` is no consent to erase, and ``--erase`` takes effect only when everything else is in order."""
    write(tmp_path, *files)
    before = sorted(tmp_path.rglob("*"))

    assert said in set_up(*words.split())
    assert sorted(tmp_path.rglob("*")) == before


def test_erase(set_up, tmp_path):
    """The option empties the disks, but follows no link out of them, and spares a disk that a process uses."""
    write(tmp_path, "disk/images/old.qcow2", "disk/lost+found/#12", "elsewhere/kept", "data/notes.txt")
    (tmp_path / "disk" / "link").symlink_to(tmp_path / "elsewhere")
    with open(tmp_path / "disk/images/old.qcow2"):
        assert "was not erased, because the process" in set_up("--disk", "disk", "--erase")

    assert set_up("--disk", "disk", "--erase") is None
    assert [path.name for path in (tmp_path / "disk").iterdir()] == ["lost+found"]
    assert (tmp_path / "elsewhere/kept").exists() and (tmp_path / "data/notes.txt").exists()


def test_repeated_with_other_options(set_up, tmp_path):
    """Each option that differs from the interrupted run is named, and another spelling is no difference."""
    assert set_up("--disk", "one") is None

    for words in ("--disk two", "--disk one --disk two", "--directory other", "--zone 5", "--disk-class ssd"):
        assert f"without {words.split()[0]}," in set_up(*words.split())
    assert set_up("--disk", f"{tmp_path}/one/", "--directory", "./data") is None


@pytest.mark.parametrize("words", ["--no-tls", "--local-access socket", "--driver raft:7101", "--driver local"])
def test_repeated_with_another_cluster(tmp_path, capsys, words):
    """The options of the cluster are compared too."""
    settings = Settings(f"raft:{HERE}:7100,password-file=/s", HERE, 7000, "/srv", transport="tls:cert=/c")
    textfiles.write_text(str(tmp_path / "sheep.toml"), settings.text("init"))

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
        assert command.main(["init", "--yes", *words.split()]) == 1
    assert f"without {words.split()[0]}," in capsys.readouterr().err


def test_hosts_get_different_zones():
    """That holds for IPv6 hosts with equal endings, also if they join at the same time, and for a zone in use."""

    def zone(address, *members):
        nodes = [Node(NodeId.of(host, 7000), 128, its, 1) for host, its in members]
        chosen = with_zone(Settings("", address, 7000, "/srv"), nodes).zone
        return default_zone(parse_address(address)) if chosen is None else chosen

    released = default_zone(parse_address("fd00:1::2"))

    assert len({released, *(zone(f"fd00:{number}::2") for number in range(1, 200))}) == 200
    assert with_zone(Settings("", "10.0.0.1", 7000, "/srv")).zone is None
    assert zone("10.0.0.1", ("10.1.0.1", zone("10.0.0.1"))) != zone("10.0.0.1")
    assert zone("fd00:1::2", ("fd00:1::2", released)) == released
    assert zone("fd00:1::2", ("fd00:1::2", released), ("fd00:2::2", released)) != released
    assert with_zone(replace(Settings("", "fd00::2", 7000, "/srv"), zone=7)).zone == 7


@pytest.mark.parametrize(
    ("word", "meant"),
    [("status", "dog status"), ("jion", "sheep join"), ("Init", "sheep init"), ("health", "dog cluster health"),
     ("leav", "sheep leave"), ("stop", "systemctl stop sheepdog"), ("clusters", "dog cluster")],
)  # fmt: skip
def test_a_command_is_no_directory(tmp_path, monkeypatch, capsys, word, meant):
    """A bare word that resembles a command starts no daemon, unless it is a directory or is written as a path."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BadUsage):
        parse(["sheep", "-p", "7001", word, "TOKEN"])
    assert f"Did you mean '{meant}'?" in capsys.readouterr().err

    assert parse(["sheep", f"./{word}"])[0].base == f"./{word}"
    (tmp_path / word).mkdir()
    assert parse(["sheep", word])[0].base == word


@pytest.mark.parametrize("path", ["data", "sheep", "sheepdog", "node0", "store1", "0", "base,disk1", "disk", "/status"])
def test_classic_paths_start(tmp_path, monkeypatch, path):
    """The usual names of new directories are no commands."""
    monkeypatch.chdir(tmp_path)

    assert parse(["sheep", path])[0].base == path.partition(",")[0]


def test_paths_mean_what_they_do_in_the_shell(tmp_path, monkeypatch):
    """The node reads them in its base directory, so they reach it as absolute ones."""
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "base/raft/journal", "deep/er/file")
    (tmp_path / "link").symlink_to("deep/er")
    config, _ = parse(
        [
            "sheep", "base", "-c", "raft:a:1,password-file=secret,dir=raft", "--transport", "tls:cert=./node.pem",
            "--nbd", "unix:nbd.sock,group=kvm", "--web", "8080,token-file=../token,name=example.org",
        ]
    )  # fmt: skip

    assert config.cluster == f"raft:a:1,password-file={tmp_path}/secret,dir=raft"
    assert config.transport == f"tls:cert={tmp_path}/node.pem"
    assert [one.options for one in config.front_ends] == [
        f"unix:{tmp_path}/nbd.sock,group=kvm",
        f"8080,token-file={tmp_path.parent}/token,name=example.org",
    ]
    assert (absolute("link/../x"), absolute("link/x")) == (f"{tmp_path}/deep/x", f"{tmp_path}/link/x")
    assert in_command("backup run saved web01 --passphrase-file=key") == (
        f"backup run {tmp_path}/saved web01 --passphrase-file={tmp_path}/key"
    )
    for line in ('backup run s3://bucket/a  "web 01"', "backup check /mnt/backups", "vdi mirror run deep --to x"):
        assert in_command(line) == line


@pytest.mark.parametrize("verb", ["", *command.OPTIONS])
def test_help_fits_a_terminal(verb):
    """No line has more than 80 columns."""
    assert max(map(len, (command.help_text(verb) if verb else help_text()).splitlines())) <= 80


@pytest.mark.parametrize(
    ("kind", "cores", "words", "suggested"),
    [
        ("nvme", 4, "--disk one --disk two", True),
        ("nvme", 3, "--disk one --disk two", False),
        ("hdd", 64, "--disk one --disk two", False),
        ("", 64, "--disk one --disk two", False),
        ("ssd", 64, "--disk one", False),
        ("ssd", 64, "--processes --disk one --disk two", False),
    ],
)
def test_processes_are_suggested(set_up, monkeypatch, capsys, kind, cores, words, suggested):
    """Only for several fast disks, and if the guests keep half of the cores."""
    monkeypatch.setattr("sheepdog_cli.sheep.setup.choices.class_of_disk", lambda *_: kind)
    monkeypatch.setattr("os.cpu_count", lambda: cores)

    assert set_up(*words.split()) is None
    assert ("With --processes" in capsys.readouterr().out) == suggested
