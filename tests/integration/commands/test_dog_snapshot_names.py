"""``dog`` and the client library name snapshots as ``NAME@TAG``, and continue across snapshots and moves."""

import os
import pty
import subprocess
import termios
from contextlib import suppress

import pytest
from scenes import KiB, MiB, pattern

from sheepdog.client.volume import ObjectWriteError, Volume
from sheepdog.testing.processes.sheep import run_python
from sheepdog.wire.remote_volumes import OPEN_VOLUME
from sheepdog_cli.dog.terminal import cells

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    made = start_cluster(2, redundancy="1")
    made.format()
    return made


def start_dog(cluster, *words, **streams):
    target = ["-a", cluster.sheep[0].host, "-p", str(cluster.sheep[0].port)]
    return subprocess.Popen(run_python("sheepdog_cli.dog", *words, *target), **streams)


def test_name_at_tag(cluster):
    """It names a snapshot in each command that takes one, unless a volume has that name."""
    dog = cluster.dog
    dog("vdi", "create", "web", "1Mi")
    for tag in ("monday", "a@b"):
        dog("vdi", "write", "web", input=tag.encode())
        dog("vdi", "snapshot", f"web@{tag}")
    dog("vdi", "write", "web", input=b"now")

    assert [dog("vdi", "read", name, "0", "3").stdout for name in ("web@monday", "web@2", "web@a@b")] == [
        b"mon", b"a@b", b"a@b",
    ]  # fmt: skip
    assert dog("vdi", "diff", "-r", "-F", "web@monday", "web@2").stdout.startswith(b"0 ")
    dog("vdi", "clone", "web@a@b", "web@monday")
    assert dog("vdi", "read", "web@monday", "0", "3").stdout == b"a@b"
    dog("vdi", "delete", "web@monday")
    assert dog("vdi", "read", "web@monday", "0", "3").stdout == b"mon"

    assert b"the same snapshot" in dog("vdi", "delete", "web@monday", "web", check=False).stderr
    assert b"Failed to find requested tag" in dog("vdi", "delete", "web@friday", check=False).stderr
    assert dog("vdi", "delete", "web@", check=False).returncode == 5
    dog("vdi", "delete", "web@monday")
    assert len(dog("vdi", "list", "-r", "web").stdout.splitlines()) == 2
    assert dog("vdi", "read", "web", "0", "3").stdout == b"now"


@pytest.mark.parametrize("asks_the_sheep", [True, False], ids=["administrator", "by-name"])
def test_the_client_follows(cluster, asks_the_sheep):
    """Its writes reach the working volume after snapshots, and never another volume that has taken the name."""
    name = f"followed-{asks_the_sheep}"
    cluster.dog("vdi", "create", name, "8M")
    with cluster.connect(timeout_s=120) as connection:

        def call(opcode, **fields):
            return connection.request(0xFE if opcode == OPEN_VOLUME and not asks_the_sheep else opcode, **fields)

        disk = Volume.open(call, name.encode())
        disk.write(0, b"one")
        cluster.dog("vdi", "snapshot", f"{name}@first")
        cluster.dog("vdi", "snapshot", f"{name}@second")
        if asks_the_sheep:
            cluster.dog("vdi", "rename", name, name := "renamed")
        disk.write(4 * MiB - 2, b"four")
        assert cluster.dog("vdi", "read", name, str(4 * MiB - 2), "4").stdout == b"four"
        assert cluster.dog("vdi", "read", f"{name}@second", str(4 * MiB - 2), "4").stdout == bytes(4)

        cluster.dog("vdi", "rollback", "-f", f"{name}@first")
        with pytest.raises(ObjectWriteError, match="has been deleted or rolled back"):
            disk.write(0, b"two")
    assert cluster.dog("vdi", "read", name, "0", "3").stdout == b"one"


def test_pipes_continue_across_a_move(cluster):
    """A read, a write and an export wait for their pipes while the volume moves and its old objects go."""
    content = pattern(1, 12 * MiB)
    cluster.dog("vdi", "create", "moved", "20M")
    cluster.dog("vdi", "write", "moved", input=content)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with (
        start_dog(cluster, "vdi", "read", "moved", "0", "12M", **pipes) as reader,
        start_dog(cluster, "vdi", "write", "moved", "12M", **pipes) as writer,
    ):
        head = os.read(reader.stdout.fileno(), 4 * KiB)
        writer.stdin.write(content[: 5 * MiB])
        writer.stdin.flush()
        cluster.dog("vdi", "move", "-c", "2", "moved")
        cluster.dog("vdi", "write", "moved", input=content)
        assert writer.communicate(content[5 * MiB : 8 * MiB], timeout=120) == (b"", b"")
        rest, said = reader.communicate(timeout=120)
        assert said == b"" and head + rest == content

    with start_dog(cluster, "vdi", "export", "moved", "-", **pipes) as exporter:
        head = os.read(exporter.stdout.fileno(), 4 * KiB)
        cluster.dog("vdi", "move", "-c", "1", "moved")
        cluster.dog("vdi", "snapshot", "moved@later")
        cluster.dog("vdi", "write", "moved", input=bytes(20 * MiB))
        rest, said = exporter.communicate(timeout=120)
        assert said == b"" and head + rest == content + content[: 8 * MiB]


def on_terminal(cluster, *words, columns=0):
    """The lines that the command prints on a terminal of that width; 0 is an unknown one."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, columns))
    environment = {name: value for name, value in os.environ.items() if name != "COLUMNS"}
    shown = b""
    with start_dog(cluster, *words, stdout=theirs, stderr=theirs, env=environment), open(ours, "rb", 0) as terminal:
        os.close(theirs)
        with suppress(OSError):  # the other end is closed
            while part := terminal.read(4096):
                shown += part
    return shown.decode().splitlines()


def test_terminal_of_80_columns(cluster):
    """No line of the usual commands is wider, and the deletion of a snapshot says that it was one."""
    cluster.dog("vdi", "create", "narrow-web01", "1M")
    cluster.dog("vdi", "snapshot", "narrow-web01@auto-20270104T2200Z")

    listed = on_terminal(cluster, "vdi", "list", "narrow-web01", columns=80)
    assert listed[1].startswith("s narrow-web01") and listed[1].endswith(" auto-20270104T2200Z") and "Size" in listed[0]
    reports = [on_terminal(cluster, *words, columns=80) for words in (("cluster", "health"), ("status",))]
    assert max(cells(line) for lines in (listed, *reports) for line in lines) <= 80
    said = on_terminal(cluster, "vdi", "delete", "narrow-web01@auto-20270104T2200Z")
    assert said[-1] == "Deleted the snapshot auto-20270104T2200Z of the volume narrow-web01."


def test_long_names_keep_the_columns_straight(cluster):
    """On a terminal, also with wide letters. A script gets the classic columns."""
    for name in ("c", "columns-of-a-volume-with-a-long-name", "列の名前"):
        cluster.dog("vdi", "create", "--label", "columns", name, "1M")
        cluster.dog("vdi", "limit", "--iops", "100", name)
    cluster.dog("vdi", "snapshot", "c@a-tag-of-more-than-thirteen-letters")

    for words in (("vdi", "list"), ("vdi", "limit")):
        heading, *rows = on_terminal(cluster, *words)
        assert len(rows) >= 3 and len(set(map(cells, rows))) == 1, rows
        assert heading.index("Id" if "list" in words else "Waiting") > 36
    assert b"\n  c            0 " in cluster.dog("vdi", "list").stdout
