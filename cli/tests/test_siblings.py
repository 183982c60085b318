"""Several PATHs with ``--processes``: what each of the sheep gets."""

from __future__ import annotations

import pytest

from sheepdog_cli.sheep.main import BadUsage
from sheepdog_cli.sheep.main import parse as parse_argv
from sheepdog_cli.sheep.siblings import siblings

PATHS = ("/disk1", "/meta2,/disk2,/disk3", "/disk4")


def parse(*words: str):
    return parse_argv(["sheep", *words])[0]


def test_only_with_the_option() -> None:
    """Otherwise words after the first PATH are ignored, as ever."""
    assert parse(*PATHS).others == ()
    assert parse("--processes", *PATHS).others == PATHS[1:]
    assert parse("--processes", "/disk1").others == ()


def test_what_each_gets() -> None:
    """Ports follow each other; what would collide has a place for each; guests connect to one address."""
    config = parse(
        "--processes", "-p", "7010", "-i", "host=10.1.0.1,port=7100", "-j", "size=64M,dir=/ssd", "-P", "/run/pid",
        "--nbd", "10809", "--nbd", "unix:/run/nbd", "--metrics", "[::1]:9540", "--web", "8080", "-z", "3", *PATHS,
    )  # fmt: skip
    family = siblings(config)

    assert [(one.base, one.disks) for one in family] == [
        ("/disk1", ()), ("/meta2", ("/disk2", "/disk3")), ("/disk4", ()),
    ]  # fmt: skip
    assert [one.port for one in family] == [7010, 7011, 7012]
    assert [one.io_address.port for one in family if one.io_address] == [7100, 7101, 7102]
    assert [one.journal.directory for one in family if one.journal] == ["/ssd/7010", "/ssd/7011", "/ssd/7012"]
    fronts = [[f"{front.name}:{front.options}" for front in one.front_ends] for one in family]
    assert fronts == [
        ["nbd:10809", "nbd:unix:/run/nbd", "metrics:[::1]:9540", "web:8080"],
        ["nbd:10809", "nbd:unix:/run/nbd", "metrics:[::1]:9541"],
        ["nbd:10809", "nbd:unix:/run/nbd", "metrics:[::1]:9542"],
    ]
    assert all(one.shares_ports and one.pid_file is None and one.zone == 3 for one in family)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("4420,queues=8", "4421,queues=8"),
        ("[::1]:4420,advertise=fd00::1", "[::1]:4421,advertise=fd00::1"),
        ("10.0.0.1:0,advertise=192.0.2.1:14420", "10.0.0.1:0,advertise=192.0.2.1:14421"),
        (":4420,advertise=192.0.2.1", ":4421,advertise=192.0.2.1"),
    ],
)
def test_each_has_an_nvme_port(first: str, second: str) -> None:
    """The queues of an NVMe controller must reach one process, so the sheep of a host do not share that port."""
    family = siblings(parse("--processes", "--nvme", first, *PATHS))

    assert [one.front_ends[0].options for one in family[:2]] == [first, second]


def test_one_voter(tmp_path) -> None:
    """Of the sheep of a host one is its Raft voter."""
    (tmp_path / "secret").write_text("known to all")
    driver = f"raft:10.0.0.1:7100,password-file={tmp_path}/secret"
    clusters = [one.cluster for one in siblings(parse("--processes", "-c", driver, *PATHS))]

    assert clusters == [driver, f"{driver},self=none", f"{driver},self=none"]


def test_too_few_ports() -> None:
    """The ports end at 65535."""
    with pytest.raises(ValueError, match="need the ports 65534 to 65536"):
        siblings(parse("--processes", "-p", "65534", *PATHS))


def test_configuration_file(tmp_path, capsys) -> None:
    """``directory`` names several, which must be meant."""
    file = tmp_path / "sheep.toml"
    file.write_text('processes = true\ndirectory = ["/disk1", "disk2"]\n')
    config = parse("--config", str(file))
    assert (config.base, config.others) == ("/disk1", (f"{tmp_path}/disk2",))

    for text, said in (
        ('directory = ["/disk1", "/disk2"]\n', ":1: directory: several directories need one sheep"),
        (
            'processes = true\ndirectory = ["/a", "/b"]\ndisks = ["/c"]\n',
            ":3: disks: cannot be assigned to one of several sheep",
        ),
        ('processes = true\ndirectory = ["/a", 5]\n', ":2: directory: expects a directory as a quoted string"),
    ):
        file.write_text(text)
        with pytest.raises(BadUsage):
            parse("--config", str(file))
        assert said in capsys.readouterr().err


def test_one_raft_port(tmp_path) -> None:
    """Only the first has the Raft port that ``sheep init`` writes, or another one could take it from the voter."""
    driver = f"raft:10.0.0.1:7100,password-file={tmp_path}/secret"
    first = f"{driver},self=none,listen=10.0.0.1:7100"

    clusters = [one.cluster for one in siblings(parse("--processes", "-c", first, *PATHS))]

    assert clusters == [first, f"{driver},self=none", f"{driver},self=none"]
