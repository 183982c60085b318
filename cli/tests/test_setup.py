"""``sheep init`` and ``sheep join`` up to the start of the sheep: options, questions, files, and what is refused."""

from __future__ import annotations

import io
import os
import socket
import sys
from dataclasses import replace

import pytest

from sheepdog.errors import ConfigError
from sheepdog.model.policy import CopyPolicy
from sheepdog.testing.processes.sheep import ports_in_a_row, reserve_port
from sheepdog.toolkit import textfiles
from sheepdog_cli.places import local_sockets
from sheepdog_cli.sheep import config_file
from sheepdog_cli.sheep.arguments import Arguments
from sheepdog_cli.sheep.main import main, parse
from sheepdog_cli.sheep.setup import addresses, choices, command, diagnosis, driver, files, first, other, sheep
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.host import Host
from sheepdog_cli.sheep.setup.questions import Questions
from sheepdog_cli.sheep.setup.token import Token

HERE = "127.0.0.1"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host of its own for configuration and data, with free ports for two sheep."""
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "etc" / "sheep.toml"))
    monkeypatch.setattr(choices, "store_path", lambda: str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    with ports_in_a_row(2) as port:
        monkeypatch.setattr(choices, "DEFAULT_PORT", port)
        yield tmp_path


def typed(monkeypatch, *lines: str) -> Questions:
    """A user who answers with these lines, and then closes the input."""
    monkeypatch.setattr(sys, "stdin", io.StringIO("".join(line + "\n" for line in lines)))
    return Questions(True)


# ---- the configuration file


@pytest.mark.parametrize("directory", ["/srv/sheep", '/srv/a "quoted" \\ one', "/srv/Schäferhund 🐑"])
def test_what_sheep_reads(tmp_path, directory) -> None:
    """The sheep is started with what was chosen, and the file is read back as it was written."""
    settings = Settings(
        "raft:10.0.0.1:7100,password-file=/s", HERE, 7007, directory, ("/d1", "/d 2"), 5, f"{HERE}:10811"
    )
    path = str(tmp_path / "etc" / "sheep.toml")
    textfiles.write_text(path, settings.text("join"))
    config, foreground = parse(["sheep", "--config", path])

    assert (config.cluster, config.bind_address, config.my_address, config.port, config.zone) == (
        settings.cluster, HERE, HERE, 7007, 5,
    )  # fmt: skip
    assert (config.base, config.disks, foreground) == (directory, ("/d1", "/d 2"), False)
    assert [front_end.options for front_end in config.front_ends] == [f"{HERE}:10811"]
    assert files.read(path) == (settings, "join")


def test_disk_classes(host) -> None:
    """They reach the sheep through the configuration, and a directory that is none of the disks is refused."""
    disks, values = [str(host / "one"), str(host / "two")], {"address": HERE, "directory": str(host / "data")}
    for text, why in ((f"{host}/on=ssd", "but the disks are"), ("a b", "is not a disk class"), ("/x=", "is missing")):
        with pytest.raises(ConfigError, match=why):
            choices.choose(Given(values, disks, set(), [text]), Questions(False))
    settings = choices.choose(Given(values, disks, set(), ["HDD", f"{disks[0]}/=ssd"]), Questions(False))
    path, settings = str(host / "etc" / "sheep.toml"), replace(settings, cluster="local")
    textfiles.write_text(path, settings.text())

    assert parse(["sheep", "--config", path])[0].disk_classes == (("/", "hdd"), (disks[0], "ssd"))
    assert files.read(path) == (settings, "")


def test_several_sheep(host) -> None:
    """A sheep for each disk, as the command line and the file say it."""
    with pytest.raises(ConfigError, match="--processes is for a host with several disks"):
        choices.choose(Given({"address": HERE}, ["/srv"], {"processes"}), Questions(False))
    disks = [str(host / "one"), str(host / "two")]
    settings = choices.choose(Given({"address": HERE}, disks, {"processes"}), Questions(False))
    path = str(host / "etc" / "sheep.toml")
    settings = replace(settings, cluster="local")
    textfiles.write_text(path, settings.text("init"))
    config, _ = parse(["sheep", "--config", path])

    assert (config.base, config.others, config.disks) == (disks[0], (disks[1],), ())
    assert files.read(path) == (settings, "init")


def test_secret_is_private(tmp_path) -> None:
    """The secret is readable by its owner only, also where a careless file was before; the configuration by all."""
    secret = tmp_path / "secret"
    secret.write_text("old")
    secret.chmod(0o666)
    textfiles.write_text(str(secret), "new\n", mode=0o600)
    textfiles.write_text(str(tmp_path / "sheep.toml"), "")

    assert (secret.read_text(), secret.stat().st_mode & 0o777) == ("new\n", 0o600)
    assert (tmp_path / "sheep.toml").stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "has no settings; restore it"),
        ("port = 7000\n", "was not created by 'sheep init'.*bindaddr"),
        ("port =\n", "is invalid: .*sheep.toml:1: "),
    ],
)
def test_foreign_configuration(tmp_path, text, words) -> None:
    """A configuration file that the setup did not write is refused, not guessed at."""
    path = tmp_path / "sheep.toml"
    path.write_text(text)

    with pytest.raises(ConfigError, match=words):
        files.read(str(path))


# ---- what is chosen


def test_defaults(host) -> None:
    """Without a terminal for questions, an address is enough."""
    settings = choices.choose(Given({"address": HERE}), Questions(False))

    assert (settings.address, settings.directory, settings.disks, settings.zone) == (HERE, str(host / "data"), (), None)
    assert settings.nbd is not None and settings.nbd.startswith("127.0.0.1:")


def test_several_addresses(host, monkeypatch) -> None:
    """Which of several is the storage network only the operator knows: it is asked, or the option is named."""
    monkeypatch.setattr(choices, "own_addresses", lambda: [HERE, "127.0.0.2"])
    with pytest.raises(ConfigError, match=r"\(127.0.0.1, 127.0.0.2\): specify it with --address"):
        choices.choose(Given(), Questions(False))

    settings = choices.choose(Given(), typed(monkeypatch, "", "127.0.0.2", "", ""))
    assert settings.address == "127.0.0.2"


def test_asked_again(host, monkeypatch, capsys) -> None:
    """An answer that cannot be is refused with its reason, and the question comes again."""
    monkeypatch.setattr(choices, "own_addresses", lambda: [HERE])
    answers = typed(monkeypatch, "192.0.2.7", "", str(host / "mine"), "/nosuch/disk", f"{host}/a {host}/b")
    settings = choices.choose(Given(), answers)

    assert (settings.address, settings.directory) == (HERE, str(host / "mine"))
    assert settings.disks == (f"{host}/a", f"{host}/b")
    said = capsys.readouterr().out
    assert "192.0.2.7 is not an address of this host; it has" in said and "is it mounted?" in said


def test_one_reading_of_the_configuration(host) -> None:
    """The sheep, the setup and dog agree on a mode in capitals and on relative paths."""
    (path := host / "etc" / "sheep.toml").parent.mkdir(exist_ok=True)
    lines = 'myaddr = "127.0.0.1"', 'transport = "tcp"', 'local-access = " Socket"', 'directory = "../data"'
    path.write_text("\r\n".join([*lines, 'disks = ["one"]']), encoding="utf-16")
    config_file.apply(str(path), arguments := Arguments())
    settings, _ = files.read(str(path))

    assert arguments.sockets_only and settings.sockets_only and local_sockets() == {7000: f"{host}/data/sock"}
    assert arguments.default_paths == [",".join([settings.directory, *settings.disks])]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_saved_token(host, monkeypatch, capsys, encoding) -> None:
    """``sheep join -`` finds the token in the saved output of ``sheep init``, and tries its members."""
    silent = reserve_port()
    member = f"{HERE}:{silent.getsockname()[1]}"
    first._say_next(Token("raft:127.0.0.2:7100", (member,), "secret"), CopyPolicy(3, 0))
    saved = capsys.readouterr().out.replace("\n", "\r\n").encode(encoding)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(saved)))

    with silent, pytest.raises(ConfigError, match=f"no sheep answers at {member}"):
        other.join(Given(), ["-"])


def test_nobody_answers(host, monkeypatch) -> None:
    """The end of the input is no consent."""
    monkeypatch.setattr(choices, "own_addresses", lambda: [HERE])

    with pytest.raises(ConfigError, match="no answer; specify it with --address"):
        choices.choose(Given(), typed(monkeypatch))


@pytest.mark.parametrize(
    ("values", "disks", "words"),
    [
        ({"address": "192.0.2.7"}, [], "not an address of this host"),
        ({"address": "no such name"}, [], "is not an address or a resolvable host name"),
        ({"address": "0.0.0.0"}, [], "not an address of this host"),
        ({"port": "70000"}, [], "invalid --port '70000'"),
        ({"zone": "x"}, [], "invalid --zone 'x'"),
        ({"directory": "/a,/b"}, [], "contains a comma"),
        ({"directory": ""}, [], "is empty"),
        ({"directory": "/x"}, ["/nosuch/disk"], "is it mounted"),
        ({"directory": "/x"}, ["/srv", "/srv/"], "named twice"),
    ],
)
def test_refused(host, values, disks, words) -> None:
    """What cannot be is named before anything is written."""
    with pytest.raises(ConfigError, match=words):
        choices.choose(Given({"address": HERE, **values}, disks), Questions(False))

    assert os.listdir(host) == []


def test_taken(host) -> None:
    """A port that another program uses, and a directory with a former member's data, are refused."""
    (host / "data" / "epoch").mkdir(parents=True)
    (host / "data" / "epoch" / "00000001").touch()
    with socket.create_server((HERE, 0)) as server:
        port = str(server.getsockname()[1])
        with pytest.raises(ConfigError, match=f"listens at {HERE}:{port}; choose another --port"):
            choices.choose(Given({"address": HERE, "port": port}), Questions(False))
        assert addresses.free_port(HERE, int(port)) != int(port)

    with pytest.raises(ConfigError, match="contains the data of a former cluster member"):
        choices.choose(Given({"address": HERE}), Questions(False))


# ---- what the driver is told


def test_raft_on_each_host() -> None:
    """The first host founds the cluster only once; a joining host has only other hosts in its list."""
    first = driver.beginning("10.0.0.1", 7100, "/etc/secret")
    shared = driver.shared(driver.lasting(first) + ",timeout=3000", "10.0.0.1:7100,10.0.0.2:7100")

    assert first == "raft:10.0.0.1:7100,password-file=/etc/secret"
    assert driver.lasting(first) == f"{first},self=none,listen=10.0.0.1:7100"
    assert shared == "raft:10.0.0.1:7100,10.0.0.2:7100,timeout=3000"
    assert driver.joining(shared, "10.0.0.2", "/s") == "raft:10.0.0.1:7100,timeout=3000,password-file=/s"
    with pytest.raises(ConfigError, match="this host"):
        driver.joining("raft:10.0.0.1:7100", "10.0.0.1", "/s")


def test_other_drivers() -> None:
    """Their options mean the same on every host."""
    spec = "zookeeper:zk1,zk2/prod,timeout=8000"

    assert driver.shared(spec) == driver.joining(spec, "10.0.0.1", "/s") == spec


# ---- the command lines


def run(monkeypatch, *words: str) -> int:
    monkeypatch.setattr(sys, "argv", ["sheep", *words])
    with pytest.raises(SystemExit) as ended:
        main()
    return int(ended.value.code or 0)


@pytest.mark.parametrize("verb", ["init", "join"])
def test_help(monkeypatch, capsys, verb) -> None:
    """``sheep --help`` names the commands, and each explains all of its options."""
    assert run(monkeypatch, "--help") == 0
    assert f"sheep {verb} --help" in capsys.readouterr().out
    assert run(monkeypatch, verb, "--help") == 0
    said = capsys.readouterr().out
    assert all(f"--{option.name} " in said for option in command.OPTIONS[verb])


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("init", "--nosuch"), 64, "unrecognized option '--nosuch'"),
        (("init", "--yes", "/srv/x"), 1, "unexpected argument '/srv/x'; use --directory to specify a directory"),
        (("init", "--address", HERE, "--driver", "nosuch"), 1, "no cluster plugin 'nosuch'"),
        (("init", "--address", HERE, "--driver", "raft:10.0.0.1:7100"), 1, "use raft or raft:PORT"),
        (("init", "--address", HERE, "--copies", "0"), 1, "invalid number of copies '0'"),
        (("init", "--show-token"), 1, "this host is not in a cluster"),
        (("join",), 1, "a token is required:"),
        (("join", "rubbish"), 1, "that is not a token"),
    ],
)
def test_wrong_use(host, monkeypatch, capsys, words, code, said) -> None:
    """The cause is named, and nothing was written."""
    monkeypatch.setattr(sys, "stdin", io.StringIO())

    assert run(monkeypatch, *words) == code
    assert said in capsys.readouterr().err
    assert os.listdir(host) == []


def test_nobody_there(host, monkeypatch, capsys) -> None:
    """A cluster that does not answer is named with its addresses, and nothing was written."""
    with reserve_port() as silent:
        port = silent.getsockname()[1]
        token = Token(f"raft:{HERE}:1", (f"{HERE}:{port}",), "secret")

        assert run(monkeypatch, "join", str(token)) == 1
    assert f"no sheep answers at {HERE}:{port}" in capsys.readouterr().err
    assert os.listdir(host) == []


def test_blocked_raft_port(host, monkeypatch, capsys) -> None:
    """The host and the port are named before anything is written, and when a join times out, with the sheep's error."""
    monkeypatch.setattr(sheep, "health", lambda _: {})
    monkeypatch.setattr(sheep, "driver", lambda _: None)
    monkeypatch.setattr(sheep, "wait_for", lambda look, _: look())
    monkeypatch.setattr(other, "_examine_cluster", lambda *_, **__: [])
    with reserve_port() as closed:
        port = closed.getsockname()[1]
        token, blocked = str(Token(f"raft:{HERE}:{port}", (f"{HERE}:{port}",), "s")), f"the TCP port {port} of {HERE}"

        assert run(monkeypatch, "join", "--yes", "--address", "127.0.0.2", token) == 1
        assert blocked in capsys.readouterr().err and os.listdir(host) == []

        settings = Settings(f"raft:{HERE}:{port}", "127.0.0.2", 7000, str(host))
        textfiles.write_text(str(host / "etc" / "sheep.toml"), settings.text("join"))
        monkeypatch.setattr(diagnosis, "log_size", lambda _: 0)
        (host / "sheep.log").write_text("Jan  2 09:14:02   WARN [main] run(31) no raft leader answers\n")
        assert run(monkeypatch, "join", "--yes", token) == 1
    said = capsys.readouterr().err
    assert blocked in said and "The sheep says: no raft leader answers." in said


def test_directory_of_that_name(host, monkeypatch, capsys) -> None:
    """A store directory that is named like a command is neither started nor overlooked."""
    (host / "init" / "obj").mkdir(parents=True)

    assert run(monkeypatch, "init") == 1
    assert "use ./init for the directory" in capsys.readouterr().err
    assert parse(["sheep", "./init"])[0].base == "./init"


@pytest.mark.parametrize(
    ("unfinished", "words", "said"),
    [
        ("", (), "already has a sheep"),
        ("join", (), "'sheep join' was interrupted here"),
        ("init", ("--port", "7009"), "chose the port 7008"),
    ],
)
def test_set_up_before(host, monkeypatch, capsys, unfinished, words, said) -> None:
    """An existing configuration is never overwritten, and the way on is told."""
    path = host / "etc" / "sheep.toml"
    textfiles.write_text(str(path), Settings("raft:x:1", HERE, 7008, "/srv").text(unfinished))
    before = path.read_text()

    assert run(monkeypatch, "init", "--yes", *words) == 1
    assert said in capsys.readouterr().err
    assert path.read_text() == before


def test_local_access(monkeypatch) -> None:
    """On a terminal the default is socket. Without one it is loopback, as released. Socket needs TLS."""
    assert first._local_access(Given(), typed(monkeypatch, "")) == "socket"
    assert first._local_access(Given(), Questions(False)) == "loopback"
    assert first._local_access(Given(flags={"no-tls"}), typed(monkeypatch)) == "loopback"
    for given, words in (
        (Given({"local-access": "socket"}, flags={"no-tls"}), "requires TLS"),
        (Given({"local-access": "unix"}), "socket or loopback is expected"),
    ):
        with pytest.raises(ConfigError, match=words):
            first._local_access(given, Questions(False))


def test_nvme(host) -> None:
    """--nvme makes the sheep serve NVMe on its own address. A port that cannot be used is refused at once."""
    port = addresses.free_port(HERE, 24420)
    given = {"address": HERE, "directory": str(host / "data"), "port": str(addresses.free_port(HERE, port + 1))}
    settings = replace(choices.choose(Given(given | {"nvme": str(port)}), Questions(False)), cluster="local")
    path = str(host / "etc" / "sheep.toml")
    textfiles.write_text(path, settings.text())

    assert ("nvme", f"{HERE}:{port}") in [
        (one.name, one.options) for one in parse(["sheep", "--config", path])[0].front_ends
    ]
    assert files.read(path) == (settings, "")
    for text, words in (("yes", "invalid --nvme"), (given["port"], "the sheep itself uses")):
        with pytest.raises(ConfigError, match=words):
            choices.choose(Given(given | {"nvme": text}), Questions(False))


def test_gateway(host) -> None:
    """A gateway's file makes the sheep a gateway that has no Raft address. A gateway takes no disks."""
    with pytest.raises(ConfigError, match="a gateway stores no objects"):
        choices.choose(Given({"address": HERE}, ["/srv"], {"gateway"}), Questions(False))
    settings = choices.choose(Given({"address": HERE}, [], {"gateway"}), Questions(False))
    settings = replace(settings, cluster=driver.joining("raft:10.0.0.1:7100", HERE, "/s", may_vote=False))
    path = str(host / "etc" / "sheep.toml")
    textfiles.write_text(path, settings.text("join"))
    config, _ = parse(["sheep", "--config", path])

    assert config.gateway and config.cluster.endswith(",self=none")
    assert files.read(path) == (settings, "join")
    assert driver.shared(settings.cluster) == "raft:10.0.0.1:7100"


@pytest.mark.parametrize(
    ("filesystem", "warns"), [("btrfs", True), ("zfs", True), ("tmpfs", True), ("overlay", True), ("ext4", False)]
)
def test_unsuitable_file_systems(monkeypatch, capsys, filesystem, warns) -> None:
    """The summary warns of them, and names the disk."""
    monkeypatch.setattr("sheepdog_cli.sheep.setup.host.filesystem_of", lambda _: filesystem)

    Host("init", "/etc/sheep.toml", None).say(Settings("local", HERE, 7007, "/base", ("/d1",), 5, ""))

    assert (f"Warning: the file system of /d1 is {filesystem}" in capsys.readouterr().out) == warns
