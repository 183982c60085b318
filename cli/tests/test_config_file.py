"""``sheep --config``: the options of the command line in a file."""

from __future__ import annotations

from pathlib import Path

import pytest
from replay import standard_streams

from sheepdog.daemon.config import IoAddress, SheepConfig
from sheepdog.model.node import VnodeMode
from sheepdog_cli.getopt import Option
from sheepdog_cli.sheep import arguments as sheep_arguments
from sheepdog_cli.sheep.config_file import COMMAND_LINE_ONLY, line_of
from sheepdog_cli.sheep.main import BadUsage, Done, parse
from sheepdog_cli.sheep.options import ALL_OPTIONS, installed

# For each option that takes something: a setting, and the same on the command line.
SAME = {
    "bindaddr": ('"127.0.0.1"', "127.0.0.1"),
    "cluster": ('"local:/x/shm"', "local:/x/shm"),
    "frontend": ('["nbd:1", "nbd:unix:/x"]', "nbd:1", "nbd:unix:/x"),
    "http": ('{ host = "h", port = 8000, swift = true, s3 = false }', "host=h,port=8000,swift"),
    "ioaddr": ('{ host = "10.0.0.1", port = 7100 }', "host=10.0.0.1,port=7100"),
    "journal": ('{ size = "64M", dir = "/j", skip = true }', "size=64M,dir=/j,skip"),
    "log": ('{ level = "debug", format = "json", dst = "syslog" }', "level=debug,format=json,dst=syslog"),
    "max-dynamic-threads": ("9", "9"),
    "metrics": ("9540", "9540"),
    "myaddr": ('"::1"', "::1"),
    "nbd": ('[10809, "unix:/x,tls"]', "10809", "unix:/x,tls"),
    "nvme": ('"4420,queues=2"', "4420,queues=2"),
    "pidfile": ('"/run/sheep.pid"', "/run/sheep.pid"),
    "port": ("7001", "7001"),
    "recovery": ("{ max = 50, interval = 100 }", "max=50,interval=100"),
    "disk-class": ('["SSD", "/disk2=hdd"]', "ssd", "/disk2=hdd"),
    "recovery-delay": ("30", "30"),
    "local-access": ('"socket"', "socket"),
    "resume-after": ("30", "30"),
    "volume-keys": ('"/etc"', "/etc"),
    "rest": ('"127.0.0.1:7080"', "127.0.0.1:7080"),
    "redundancy": ('"ec"', "ec"),
    "scrub": ('{ interval = "14d", rate = 5 }', "interval=14d,rate=5"),
    "store": ('"tree"', "tree"),
    "traces": ('"http://c:4318,every=5"', "http://c:4318,every=5"),
    "transport": ('"tcp"', "tcp"),
    "vnodes": ("3", "3"),
    "wq-threads": ("{ net = 2, gway_fwd = 3 }", "net=2,gway_fwd=3"),
    "web": ('"8080,token-file=/t"', "8080,token-file=/t"),
    "zone": ("4294967295", "4294967295"),
}


@pytest.fixture(autouse=True)
def default_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Stands for /tmp. It holds a store, so the files of these tests need not name a directory."""
    path = tmp_path / "default"
    (path / "epoch").mkdir(parents=True)
    (path / "config").touch()
    monkeypatch.setattr(sheep_arguments, "DEFAULT_PATH", str(path))
    return path


def run(text: str | bytes, directory: Path, *words: str) -> tuple[SheepConfig, bool] | str:
    """What a sheep that is started with this file does, or what it says on stderr."""
    file = directory / "sheep.toml"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    with standard_streams(b"") as (out, err):
        try:
            return parse(["sheep", "--config", str(file), *words])
        except BadUsage:
            pass
    assert out.getvalue() == b""
    return err.getvalue().decode().replace(f"{directory}/", "")


def config(text: str | bytes, directory: Path, *words: str) -> SheepConfig:
    answer = run(text, directory, *words)
    assert not isinstance(answer, str), answer
    return answer[0]


@pytest.mark.parametrize("option", ALL_OPTIONS, ids=lambda option: option.name)
def test_every_option(option: Option, tmp_path: Path) -> None:
    """Each option can stand in the file, and means there what it means on the command line."""
    if option.name in COMMAND_LINE_ONLY:
        assert (
            run(f"{option.name} = true", tmp_path)
            == f"sheep.toml:1: {option.name}: is allowed only on the command line\n"
        )
        return
    setting, *arguments = SAME[option.name] if option.argument else ("true", "")
    front_ends = {name: name for name in ("http", "metrics", "traces", "nbd", "nvme")}
    front_end = (front_ends | {"frontend": "nbd"}).get(option.name)
    if front_end is not None and front_end not in installed("frontend"):
        assert f"no frontend plugin '{front_end}'" in str(run(f"{option.name} = {setting}", tmp_path))
        return
    words = [f"--{option.name}" + (f"={argument}" if option.argument else "") for argument in arguments]

    assert run(f"{option.name} = {setting}", tmp_path) == parse(["sheep", *words])
    without_effect = ("transport", "processes")  # tcp is used anyway; one PATH has one process
    assert run(f"{option.name} = {setting}", tmp_path) != parse(["sheep"]) or option.name in without_effect
    if option.argument == "LIST":  # the text of the command line is right, too
        assert run(f'{option.name} = "{arguments[0]}"', tmp_path) == parse(["sheep", *words])


@pytest.mark.parametrize("option", [row for row in ALL_OPTIONS if not row.argument], ids=lambda option: option.name)
def test_false_flag(option: Option, tmp_path: Path) -> None:
    """A flag that is false is as if it were not there."""
    if option.name not in COMMAND_LINE_ONLY:
        assert run(f"{option.name} = false", tmp_path) == parse(["sheep"])


def test_directories(tmp_path: Path) -> None:
    """``directory`` and ``disks`` stand for PATH; relative paths are meant from the file."""
    text = 'directory = "n0"\ndisks = ["/d1", "../d2"]\npidfile = "pid"\njournal = "size=64M,dir=j"\n'
    both = config(text + 'cluster = "local:./shm"', tmp_path)

    assert (both.base, both.disks) == (f"{tmp_path}/n0", ("/d1", f"{tmp_path.parent}/d2"))
    assert both.pid_file == f"{tmp_path}/pid"
    assert both.journal is not None and both.journal.directory == f"{tmp_path}/j"
    assert both.cluster == f"local:{tmp_path}/shm"
    assert config('directory = "/n0"', tmp_path).disks == ()


@pytest.mark.parametrize("text", ["", "\ufeff", "\r\n", "# written by sheep init\n"])
def test_empty_file(tmp_path: Path, text: str) -> None:
    """A file without settings starts no sheep in /tmp, even if a store is there."""
    assert str(run(text, tmp_path)).startswith("sheep.toml has no settings. Restore the file, ")
    assert config(text, tmp_path, "/n0").base == "/n0"


def test_no_directory(tmp_path: Path, default_path: Path) -> None:
    """A file that was cut off puts no new data into /tmp. A store that is there, and a gateway, keep working."""
    assert config("port = 7001", tmp_path).base == str(default_path)
    (default_path / "config").unlink()

    assert str(run("port = 7001", tmp_path)).startswith("sheep.toml names no directory for the data. ")
    assert config("gateway = true", tmp_path).base == str(default_path)
    assert config("port = 7001", tmp_path, "/n0").base == "/n0"


@pytest.mark.parametrize(
    ("typed", "plain"),
    [
        ('log = { level = "NOTICE", format = "Json", dst = "SYSLOG" }', 'log = "level=notice,format=json,dst=syslog"'),
        ('log.level = " Debug "', 'log.level = "debug"'),
        ('log = "Level=err, FORMAT=json"', 'log = "level=err,format=json"'),
        ('journal = "size=64m, Dir=J, Skip"', 'journal = "size=64M,dir=J,skip"'),
        ('scrub.interval = "14 D"', 'scrub.interval = "14d"'),
        ('cluster = "Local:/x/Shm"', 'cluster = "local:/x/Shm"'),
        ('transport = "TCP"', 'transport = "tcp"'),
        ('store = "Tree"', 'store = "tree"'),
        ('redundancy = "EC"', 'redundancy = "ec"'),
    ],
)
def test_letter_case(tmp_path: Path, typed: str, plain: str) -> None:
    """Values from a fixed set may have any letter case and blanks around them; paths stay as they are."""
    assert config(typed, tmp_path) == config(plain, tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_as_people_save_it(tmp_path: Path, encoding: str, end: str) -> None:
    """Byte-order marks, UTF-16 and the line ends of Windows make no difference, nor does the place of an error."""
    good = f'# Schäfchen{end}port = 7001{end}directory = "/srv/müller"{end}'

    assert config(good.encode(encoding), tmp_path).base == "/srv/müller"
    assert run(f"{good}zone = true{end}".encode(encoding), tmp_path) == (
        "sheep.toml:4: zone: expects an integer without quotes, not true\n"
    )


def test_command_line_outweighs(tmp_path: Path) -> None:
    """What both say is as the command line says, wherever ``--config`` stands; the rest of the file holds."""
    text = 'port = 7001\nzone = 5\ndirectory = "/n0"\ndisks = ["/d1"]\nioaddr = "host=10.0.0.1"\nlog.level = "err"\n'
    both = config(text, tmp_path, "-p", "7002", "-i", "host=10.0.0.2,port=1", "-l", "format=json", "/n1")
    first = parse(["sheep", "-p", "7002", "--config", f"{tmp_path}/sheep.toml"])[0]

    assert (both.port, both.zone, both.base, both.disks) == (7002, 5, "/n1", ())
    assert both.io_address == IoAddress("10.0.0.2", 1)
    assert (both.log.level, both.log.format) == ("err", "json")
    assert (first.port, first.base) == (7002, "/n0")


def test_place_of_the_log(tmp_path: Path) -> None:
    """Another destination on the command line takes the place of the file's directory, and the other way round."""
    there = run(f'log = {{ dir = "{tmp_path}", level = "err" }}', tmp_path, "-l", "dst=stdout")
    back = run('log = { dst = "stdout" }', tmp_path, "-l", f"dir={tmp_path}")

    assert not isinstance(there, str) and not isinstance(back, str)
    assert (there[0].log.destination, there[0].log.path, there[0].log.level, there[1]) == ("stdout", None, "err", True)
    assert (back[0].log.destination, back[0].log.path, back[1]) == ("default", f"{tmp_path}/sheep.log", False)


@pytest.mark.skipif("nbd" not in installed("frontend"), reason="needs sheepdog-frontend-nbd")
def test_front_ends(tmp_path: Path) -> None:
    """Front ends of the command line replace those of the same kind, so that a second sheep gets a port of its own."""
    assert [one.options for one in config("nbd = 10809", tmp_path).front_ends] == ["10809"]
    assert [one.options for one in config("nbd = 10809", tmp_path, "--nbd", "1", "--nbd", "2").front_ends] == ["1", "2"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("\n\nprot = 7001", "3: prot: there is no such option; did you mean port?"),
        ("wq_threads = 'net=1'", "1: wq_threads: there is no such option; did you mean wq-threads?"),
        ("p = 7001", "1: p: there is no such option; did you mean port?"),
        ("path = '/x'", "1: path: there is no such option; did you mean directory?"),
        (
            "disks = [\n  '/a',\n]\n\n[log]\n\n# how much\nlevle = 'err'",
            "8: log.levle: there is no such key; did you mean level?",
        ),
        (
            "[log]\nlevel = 'err'\nport = 7001",
            "3: log.port: is not a key of this table; put the option in the file above [log]",
        ),
        ("port = '7001'", "1: port: expects an integer without quotes, not the string '7001'"),
        ("port =\u00a01", "1: Invalid value at column 7; TOML requires plain spaces and quotes, not NO-BREAK SPACE"),
        ("port = 70000", "1: port: Invalid port number '70000'"),
        ("cluster = 5", "1: cluster: expects a quoted string, not the number 5"),
        ("cluster = ['local']", "1: cluster: expects a quoted string, not an array"),
        ("gateway = 'yes'", "1: gateway: expects true or false, not the string 'yes'"),
        ("nbd = 1.5", "1: nbd: expects a quoted string, or an array of them, not the number 1.5"),
        ("log = 5", "1: log: expects a table or a quoted string, not the number 5"),
        ("[journal]\nsize = '64M'\nskip = 1", "3: journal.skip: expects true or false, not the number 1"),
        (
            "scrub.interval = 2020-01-01",
            "1: scrub.interval: expects a quoted string or an integer, not a date or time",
        ),
        ("log.dir = '/a,b'", "1: log.dir: cannot contain a comma"),
        ("journal = {}", "1: journal: you must specify size for journal"),
        ("pidfile = '''\na\\u0000'''\ncluster = \"a\\u0000\"", "3: cluster: has a NUL character"),
        ("directory = ''", "1: directory: expects a directory as a quoted string, not an empty string"),
        (
            "directory = '/a,/b'",
            "1: directory: a directory name cannot contain a comma; use disks = [...] for several",
        ),
        (
            "disks = '/a'",
            '1: disks: expects an array of directories, as in ["/disk1", "/disk2"], not the string \'/a\'',
        ),
        ("disks = ['/a']", "1: disks: directory is missing; it names the directory for the sheep's cluster state"),
        ("vnodes = 3\ngateway = true", "2: gateway: Options '-g' and '-V' can not be both specified"),
        (
            "port = 1\ncluster = local\n",
            '2: Invalid value at column 11; strings must be quoted, as in cluster = "local"',
        ),
    ],
)
def test_wrong(text: str, message: str, tmp_path: Path) -> None:
    """The file, the line, what is wrong, and what would be right; no sheep starts."""
    assert run(text, tmp_path) == f"sheep.toml:{message}\n"


def test_unknown_without_a_neighbour(tmp_path: Path) -> None:
    """A key that resembles nothing is answered with all that there are."""
    answer = str(run("xyzzy = 1", tmp_path))

    assert answer.startswith("sheep.toml:1: xyzzy: there is no such option; known: bindaddr, cluster, ")
    assert answer.endswith(", wq-threads, zone\n")


def test_unreadable(tmp_path: Path) -> None:
    """A file that is not there, or no file, or no text is named; brackets without end do not stop the parser."""
    (tmp_path / "old.toml").write_bytes(b"# \xfc\n")

    for name, reason in {
        "none.toml": "No such file or directory",
        "": "Is a directory",
        "old.toml": "line 1 is not valid UTF-8; save the file as UTF-8",
    }.items():
        with standard_streams(b"") as (_, err), pytest.raises(BadUsage):
            parse(["sheep", "--config", f"{tmp_path}/{name}"])
        assert err.getvalue().decode() == f"cannot read the configuration file {tmp_path}/{name}: {reason}\n"
    assert "nested too deeply" in str(run("port = " + "[" * 100_000, tmp_path))


def test_conflict_with_the_file(tmp_path: Path) -> None:
    """Who is told of an option that the command line does not have learns where it is."""
    assert run("gateway = true", tmp_path, "-V", "3") == (
        "Options '-g' and '-V' can not be both specified\n(the options in sheep.toml also apply)\n"
    )


def test_help_needs_no_file() -> None:
    """Help and version come whatever the file is."""
    for word in ("--help", "--version"):
        with standard_streams(b""), pytest.raises(Done):
            parse(["sheep", "--config", "/none", word])


def test_lines() -> None:
    """A setting begins on its first line, however many it has, and is found in its own table."""
    text = 'a = """\nb = 1\n"""\n\n# b = 2\nb = [\n 1,\n]\n[c]\nb = 1\n[d]\n\nb.b = 2\n'

    assert [line_of(text, *keys) for keys in (["a"], ["b"], ["c"], ["c", "b"], ["d", "b", "b"])] == [1, 6, 9, 10, 13]


def test_disk_vnodes(tmp_path: Path) -> None:
    """A flag of the file is as good as one of the command line."""
    assert config("disk-vnodes = true\nforeground = true", tmp_path).vnode_mode is VnodeMode.DISK
