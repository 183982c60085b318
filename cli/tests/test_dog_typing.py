"""What people type is understood where it can mean one thing, and refused with the right form where it cannot."""

from __future__ import annotations

import socket
import struct

import pytest
from clusters import Cluster, MiB
from replay import Outcome, run_dog

from sheepdog import __version__
from sheepdog.client.connection import ConnectError
from sheepdog.model.inode import InodeHeader
from sheepdog_cli.dog.commands import all_commands

GiB = 1024 * MiB


def no_sheep(address: str) -> socket.socket:
    raise ConnectError(f"failed to connect to {address}: Connection refused")


def dog(*words: str) -> Outcome:
    return run_dog(words, connect=no_sheep)


@pytest.fixture
def cluster() -> Cluster:
    """With the volume v of 4 MB and its snapshot 20261218."""
    made = Cluster()
    common = {"name": b"v", "vdi_size": 4 * MiB, "nr_copies": 1, "block_size_shift": 22}
    made.add_vdi(InodeHeader(**common, snap_id=1, vdi_id=8, tag=b"20261218", snap_ctime=1))
    made.add_vdi(InodeHeader(**common, snap_id=2, vdi_id=9, parent_vdi_id=8))
    by_tag = made.table[0x14]
    # The table of answers knows no ids: none is that of a snapshot.
    made.table[0x14] = lambda head, data: (0x0E, b"", b"") if head[32:36] != bytes(4) else by_tag(head, data)
    made.table[0x01] = made.table[0x03] = lambda header, data: (0, b"", b"")
    return made


# ---- words


# Each command with as many words as it takes, and one more.
ONE_MORE = [
    [*word.title.split(), *["1"] * len(word.arguments), "surplus"]
    for command in all_commands()
    for word in command.walk()
    if not word.nested and not any(argument.many for argument in word.arguments)
]


@pytest.mark.parametrize("words", ONE_MORE, ids=" ".join)
def test_a_word_too_many(words: list[str]) -> None:
    """Every command refuses a word that it does not take, before it talks to a sheep."""
    outcome = dog(*words)

    assert outcome.code == 64
    assert outcome.stderr.startswith(f"'dog {words[0]}")
    assert "does not take surplus; nothing was done\n" in outcome.stderr
    assert outcome.stdout.startswith(b"Usage: dog ")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("vdi snapshot v my-tag", "dog vdi snapshot -s my-tag v"),
        ("vdi rollback v t", "dog vdi rollback -s t v"),
        ("vdi clone v w t", "dog vdi clone -s t v w"),
        ("vdi backup v old new", "dog vdi backup -F old -s new v"),
        ("vdi alter-copy v 3", "dog vdi alter-copy -c 3 v"),
        ("vdi object map v t", "dog vdi object map -s t v"),
        ("vdi rollback -a 127.0.0.1:7001 v t", "dog vdi rollback -a 127.0.0.1 -p 7001 -s t v"),
        ("node md plug /d1 /d2", "dog node md plug /d1,/d2"),
    ],
)
def test_the_right_form(typed: str, meant: str) -> None:
    """A word that lacks its option: the message has the whole command."""
    assert dog(*typed.split()).stderr.endswith(f"\nPerhaps you mean: {meant}\n")


def test_empty_words_are_none() -> None:
    """``dog node list "$UNSET"`` lists the nodes."""
    assert "Failed to get node list" in dog("node", "list", "").stderr


def test_delete_of_several(cluster: Cluster) -> None:
    """All are deleted; if one of the words is no vdi, none is."""
    cluster.add_vdi(InodeHeader(name=b"w", vdi_size=MiB, nr_copies=1, block_size_shift=22, snap_id=1, vdi_id=10))
    cluster.table[0x17] = lambda header, data: (0, b"", b"")
    unknown = cluster.dog("vdi", "delete", "v", "20261218")
    deleted = [data[:1] for opcode, _, data in cluster.seen if opcode == 0x17]
    both = cluster.dog("vdi", "delete", "v", "w")

    assert (unknown.code, deleted) == (5, [])
    assert "(snapshot id: 0 snapshot tag: ): No VDI found\nNothing was deleted." in unknown.stderr
    assert (both.code, both.stderr) == (0, "")
    assert [data[:1] for opcode, _, data in cluster.seen if opcode == 0x17] == [b"v", b"w"]


# ---- options


@pytest.mark.parametrize(
    "words", ["-p 7001 vdi list", "-p7001 vdi list", "vdi --port=7001 list", "--port 7001 vdi list"]
)
def test_options_first(words: str) -> None:
    """The common options may stand before the command."""
    assert "127.0.0.1:7001" in dog(*words.split()).stderr


def test_help_and_version() -> None:
    """``--version`` says the version; ``--help`` behind a family lists its commands on stdout."""
    version, family = dog("--version"), dog("vdi", "--help")

    assert (version.code, version.stdout) == (0, f"Sheepdog administrator utility (version {__version__})\n".encode())
    assert (family.code, family.stderr) == (0, "")
    assert family.stdout.startswith(b"Available vdi commands:\n  vdi check\n")
    assert dog("-p", "7001", "--help").stdout == dog("--help").stdout


@pytest.mark.parametrize(
    ("typed", "contacted"),
    [
        ("127.0.0.1:7001", "127.0.0.1:7001"),
        ("127.0.0.1", "127.0.0.1:7000"),
        ("[::1]", "[::1]:7000"),
        ("[::1]:7001", "[::1]:7001"),
        ("::1", "[::1]:7000"),
    ],
)
def test_addresses(typed: str, contacted: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An address as others write it, as option and from the environment."""
    assert f"failed to connect to {contacted}:" in dog("node", "list", "-a", typed).stderr
    monkeypatch.setenv("SHEEPDOG_DOG_ADDR", typed)
    assert f"failed to connect to {contacted}:" in dog("node", "list").stderr


def test_bad_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two ports, an invalid port and an unknown host name are refused."""

    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    name = dog("node", "list", "-a", "nosuch")
    two = dog("node", "list", "-a", "127.0.0.1:7001", "-p", "7002")

    assert (name.code, name.stderr) == (1, "Cannot resolve the host name nosuch: Name or service not known\n")
    assert (two.code, two.stderr) == (64, "Two ports are given, 7001 with -a and 7002 with -p\n")
    assert dog("node", "list", "-a", "127.0.0.1:x").stderr == "Invalid port number 'x'\n"


# ---- sizes


def created(cluster: Cluster, *words: str) -> int:
    """The size of the volume that is made."""
    cluster.table[0x11] = lambda header, data: (0, b"", struct.pack("<4xIIBB", 0x4620A7, 0, 1, 22))
    outcome = cluster.dog("vdi", "create", "-z", "22", "q", *words)
    assert outcome.code == 0, outcome.stderr
    return int.from_bytes(next(head for opcode, head, _ in cluster.seen if opcode == 0x11)[16:24], "little")


@pytest.mark.parametrize(
    ("words", "size"),
    [
        (["20GB"], 20 * GiB),
        (["20 GB"], 20 * GiB),
        (["20", "GB"], 20 * GiB),
        (["1,5T"], 1536 * GiB),
        (["1.1G"], 1181116416),  # up to a whole sector
        (["20B"], 20),
        (["4095b"], 4095),
        (["131072"], 131072),  # what "stat" says of a small image
        (["1"], 1),
        (["4095"], 4095),
        (["3146061"], 3146061),
    ],
)
def test_sizes_of_volumes(cluster: Cluster, words: list[str], size: int) -> None:
    """Sizes as people write them, and as dog prints them."""
    assert created(cluster, *words) == size


@pytest.mark.parametrize(
    ("size", "proposals"),
    [("20", ("20G", "20M", "20B")), ("1000", ("1000G",))],
)
def test_doubtful_sizes(cluster: Cluster, size: str, proposals: tuple[str, ...]) -> None:
    """A forgotten unit is refused, with what to type instead."""
    outcome = cluster.dog("vdi", "create", "-z", "22", "q", size)

    assert outcome.code == 64
    assert all(f" {proposal}" in outcome.stderr for proposal in proposals)
    assert 0x11 not in [opcode for opcode, _, _ in cluster.seen]


def test_comma_between_thousands() -> None:
    """1,500G is 1.5 TB to some and 1.5 GB to others."""
    words = ("vdi", "resize", "v", "1,500G")
    script, person = dog(*words), run_dog(words, connect=no_sheep, terminal=True)

    assert script.code == person.code == 64
    assert (
        person.stderr
        == script.stderr + "A comma is a decimal separator (1,5T); thousands separators are not allowed.\n"
    )


@pytest.mark.parametrize(("words", "size"), [(["+1G"], GiB + 4 * MiB), (["+1", "GB"], GiB + 4 * MiB), (["1G"], GiB)])
def test_resize_by(cluster: Cluster, words: list[str], size: int) -> None:
    """A size with a plus is added to what the volume has."""
    assert cluster.dog("vdi", "resize", "v", *words).code == 0

    written = next(data for opcode, _, data in cluster.seen if opcode == 0x03)
    assert InodeHeader.unpack(written + bytes(4664 - len(written))).vdi_size == size


def test_doubtful_resize(cluster: Cluster) -> None:
    """Who forgets the unit hears of it, not only that volumes do not shrink. A script gets the original's line."""
    smaller = run_dog(("vdi", "resize", "v", "30"), connect=cluster.sheep.connect, terminal=True)
    script, more = cluster.dog("vdi", "resize", "v", "30"), cluster.dog("vdi", "resize", "v", "+30")

    assert script.stderr == "Shrinking VDIs is not implemented\n"
    assert smaller.stderr.startswith("Shrinking VDIs is not implemented\n30 means 30 bytes. Type 30G ")
    assert more.stderr.startswith("+30 means 30 bytes. Type +30G ")
    assert smaller.code == more.code == 64
    assert 0x03 not in [opcode for opcode, _, _ in cluster.seen]


# ---- snapshots by a number that is a tag


def test_numeric_tags(cluster: Cluster) -> None:
    """A number that is no snapshot's id means the tag; one that is neither is reported as it was."""
    read = cluster.dog("vdi", "read", "-s", "20261218", "v", "0", "512")
    neither = cluster.dog("vdi", "read", "-s", "7", "v")

    assert (read.code, read.stdout, read.stderr) == (0, bytes(512), "")
    assert (neither.code, neither.stderr) == (
        1, "Failed to open VDI v (snapshot id: 7 snapshot tag: ): Failed to find requested tag\n",
    )  # fmt: skip


def test_delete_by_numeric_tag(cluster: Cluster) -> None:
    """``vdi delete`` deletes that snapshot and not the volume."""
    cluster.table[0x17] = lambda header, data: (0, b"", b"")

    assert cluster.dog("vdi", "delete", "-s", "20261218", "v").code == 0
    (head,) = [head for opcode, head, _ in cluster.seen if opcode == 0x17]
    assert int.from_bytes(head[32:36], "little") == 1
