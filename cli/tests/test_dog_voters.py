"""``dog cluster add-voter`` and ``replace-voter``: what they send, and what they make of the answers."""

from __future__ import annotations

import cbor2
import pytest
from clusters import Cluster

OLD, NEW = "10.0.0.3:7100", "10.0.0.4:7100"


@pytest.mark.parametrize(
    ("words", "sent", "voters", "more"),
    [
        (("replace-voter", OLD, NEW), [OLD, NEW], "10.0.0.1:7100, 10.0.0.4:7100", ""),
        (("add-voter", NEW), [None, NEW], "10.0.0.1:7100, 10.0.0.2:7100, 10.0.0.4:7100", ""),
        (
            ("add-voter", NEW),
            [None, NEW],
            "10.0.0.1:7100, 10.0.0.4:7100",
            "Add one more: 2 voters tolerate no more failures than 1.\n",
        ),
    ],
)
def test_done(words, sent, voters, more) -> None:
    """The sheep is told of them, and the voters that it answers with are printed; of an added one also that one more is
    wanted, if so."""
    cluster, asked = Cluster(), []

    def answer(header, data):
        asked.append(cbor2.loads(data)[:2])
        return 0, cbor2.dumps({"servers": voters}), b""

    cluster.table[0xDF] = answer
    outcome = cluster.dog("cluster", *words)

    assert (outcome.code, outcome.stdout.decode(), outcome.stderr) == (0, f"The voters are {voters}\n{more}", "")
    assert asked == [sent]


@pytest.mark.parametrize("command", [("add-voter", NEW), ("replace-voter", OLD, NEW)])
@pytest.mark.parametrize(
    ("answer", "code", "words"),
    [
        ((0, cbor2.dumps({"error": "no sheep answers at x"}), b""), 2, "no sheep answers at x"),
        ((0, b"\xff", b""), 2, "invalid response"),
        ((0x05, b"", b""), 1, "the original Sheepdog or an older release"),
        ((0x01, b"", b""), 1, "Failed to {verb} the voter: "),
    ],
)
def test_refused(command, answer, code, words) -> None:
    """Why it was not done is said, and the exit code tells."""
    cluster = Cluster()
    cluster.table[0xDF] = lambda header, data: answer
    outcome = cluster.dog("cluster", *command)

    assert (
        outcome.code == code
        and words.format(verb=command[0].removesuffix("-voter")) in outcome.stderr
        and outcome.stdout == b""
    )


@pytest.mark.parametrize(
    ("words", "usage"),
    [
        (("add-voter",), b"<host:port>"),
        (("add-voter", OLD, NEW), b"<host:port>"),
        (("replace-voter",), b"<old host:port> <new host:port>"),
        (("replace-voter", OLD), b"<old host:port> <new host:port>"),
        (("replace-voter", OLD, NEW, "more"), b"<old host:port> <new host:port>"),
    ],
)
def test_misuse(words, usage) -> None:
    """With the wrong number of addresses the usage is shown, and no sheep is asked."""
    outcome = Cluster().dog("cluster", *words)

    assert outcome.code == 64 and usage in outcome.stdout
