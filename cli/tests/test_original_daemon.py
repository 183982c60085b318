"""dog never sends the original's daemon an opcode above its table, and the classic commands work without them.

The stand-in is a real classic cluster behind a filter, which answers as the original does where the two differ.
"""

import socket

import pytest
from replay import Answers, run_dog

from sheepdog.client.connection import Connection
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

WITH_TRACING = b"graph\tdisabled\nloop_checker\tdisabled\nthread_checker\tdisabled\n"
CLASSIC = """
cluster format -f -c 2 | cluster info | cluster info -v | node list | node info | node stat | node recovery info
node recovery set-throttle 4 1 | node recovery get-throttle | node md info | node md info --all | node log level get
node log level set info | node log level list | cluster recover disable | cluster recover enable | cluster reweight
vdi create disk 8M | vdi create -P full 4M | vdi write disk 0 4 | vdi read disk 0 4 | vdi snapshot -s one disk
vdi write disk 4096 4 | vdi snapshot -s two disk | vdi clone -s one disk clone | vdi clone -n -s one disk copy
vdi resize disk 16M | vdi list | vdi list -r | vdi tree | vdi graph | vdi setattr disk key value | vdi getattr disk key
vdi object location disk | vdi object map disk | vdi track disk | vdi check disk
vdi lock list | vdi backup -F one -s two disk | vdi restore -s one disk | vdi rollback -f -s one disk
vdi alter-copy -f -c 1 full | cluster check | cluster snapshot save first PLACE | cluster snapshot list PLACE
cluster snapshot show first PLACE | vdi delete clone | vdi delete -s two disk | cluster alter-copy -f -c 1
cluster snapshot load first PLACE | node kill OTHER | cluster shutdown
"""
NEWER = """
cluster health | cluster jobs | status | top | vdi rename disk other | token list | node scrub status
cluster thin status
"""


class Original:
    """Passes requests on to real sheep. ``fatal`` gets the opcodes that could end the original."""

    def __init__(self):
        self.fatal = []

    def connect(self, address):
        host, _, port = address.rpartition(":")
        real = socket.create_connection((host, int(port)))
        reader = real.makefile("rb")

        def answer(opcode, header, data):
            if opcode > 0xCD:
                self.fatal.append(opcode)
                return Result.SYSTEM_ERROR, b"", b""
            if opcode == Op.TRACE_STATUS:
                return Result.NO_SUPPORT, b"", b""
            real.sendall(header + data)
            head = reader.read(48).ljust(48, b"\0")  # a sheep that is killed does not answer
            sheep.epoch = int.from_bytes(head[4:8], "little")
            return int.from_bytes(head[16:20], "little"), reader.read(int.from_bytes(head[12:16], "little")), head[20:]

        sheep = Answers(answer, ours=False, closed=lambda: (reader.close(), real.close()))
        return sheep.connect(address)


def lines(text):
    return [command.split() for command in text.replace("\n", "|").split("|") if command.strip()]


@pytest.mark.slow
@pytest.mark.processes
def test_classic_commands(tmp_path):
    """Each classic command succeeds, and a newer one is refused, without one opcode that the original lacks."""
    original, outputs = Original(), {}
    with SheepCluster(2, setup="classic") as cluster:
        host, _, port = cluster.address().rpartition(":")

        def dog(words, stdin=b""):
            done = run_dog([*words, "-a", host, "-p", port], stdin=stdin, connect=original.connect)
            assert original.fatal == [], words
            return done

        other = int(cluster.sheep[1].port > cluster.sheep[0].port)  # nodes are numbered by address
        for words in lines(CLASSIC.replace("PLACE", str(tmp_path / "saved")).replace("OTHER", str(other))):
            stdin = {"write": b"data", "restore": outputs.get("backup")}.get(words[1], b"yes\n")
            done = dog(words, stdin)
            assert done.code == 0, (words, done.stderr)
            outputs[words[1]] = done.stdout
            if {"format", "reweight", "alter-copy", "load"} & set(words):
                cluster.wait_recovered()  # the next commands ask the second sheep, which may be behind
            if words[1] == "kill":
                wait_until(lambda: dog(["node", "list", "-r"]).stdout.count(b"\n") == 1, "one member")
            if words[1] == "resize":
                assert all(dog(newer).code for newer in lines(NEWER)[4:])
                for newer in lines(NEWER)[:4]:
                    dog(newer)

    assert (outputs["read"], outputs["getattr"]) == (b"data", b"value")


@pytest.mark.parametrize(
    ("result", "tracers", "expected"),
    [
        (Result.NO_SUPPORT, b"", Result.INVALID_PARMS),
        (Result.SUCCESS, WITH_TRACING, Result.INVALID_PARMS),
        (Result.SHUTDOWN, b"", Result.SHUTDOWN),
    ],
    ids=["plain", "with tracing", "stopping"],
)
def test_only_a_known_daemon_gets_extensions(result, tracers, expected):
    """The question is asked once for each connection, unless the answer does not tell."""
    daemon = Answers(lambda *_: (result, tracers, b""), ours=False)

    with Connection("127.0.0.1:1", connect=daemon.connect) as connection:
        assert [connection.request(HEALTH).result for _ in range(2)] == [expected] * 2

    assert daemon.opcodes == [Op.TRACE_STATUS] * (2 if result == Result.SHUTDOWN else 1)
