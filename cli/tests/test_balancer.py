"""The supervisor's choice of a sheep for each connection, with the test in the place of the sheep."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from sheepdog.toolkit.net import siblings
from sheepdog_cli.sheep.balancer import KEEP_S, SILENT_S, START_S, Balancer


class Host:
    """Three sheep that have started with their host."""

    def __init__(self, stack: ExitStack) -> None:
        self.now_s = 0.0
        self.stack = stack
        self.balancer = Balancer(lambda: self.now_s)
        stack.callback(self.balancer.close)
        self.links = [self.start(with_host=True) for _ in range(3)]

    def start(self, *, with_host: bool) -> socket.socket:
        link = self.stack.enter_context(self.balancer.add(with_host=with_host))
        link.setblocking(False)
        return link

    def turn(self) -> None:
        self.balancer.serve(select.select(self.balancer.readers(), [], [], 0)[0])

    def say(self, number: int, *message: object) -> None:
        siblings.send(self.links[number], message)
        self.turn()

    def report(self, *numbers: int, serving: bool = True, keys: tuple[bytes, ...] = ()) -> None:
        for number in numbers:
            self.say(number, siblings.REPORT, serving, keys)

    def heard(self, number: int) -> list[siblings.Message]:
        messages = []
        with suppress(BlockingIOError):
            while self.links[number].fileno() >= 0:
                message, connection = siblings.receive(self.links[number])
                messages.append(message)
                if connection is not None:
                    connection.close()
        return messages

    def place(self, key: bytes) -> int:
        """The sheep that gets a connection which the first one hands over."""
        with socket.socket(socket.AF_UNIX) as connection:
            siblings.send(self.links[0], (siblings.CONNECTION, "nbd", key, "", b""), connection.fileno())
        self.turn()
        (number,) = (number for number in range(len(self.links)) if self.heard(number))
        return number


@pytest.fixture
def host() -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(stack)


def test_volumes_are_spread_and_stay(host: Host) -> None:
    """A volume keeps its sheep while that reports it, and a little longer."""
    host.report(0, 1, 2)
    assert [host.place(key) for key in (b"a", b"b", b"a", b"c", b"d", b"b")] == [0, 1, 0, 2, 0, 1]

    host.now_s += KEEP_S + 1
    host.report(0, keys=(b"a", b"d"))
    host.report(1, 2)
    assert [host.place(key) for key in (b"d", b"b", b"e")] == [0, 1, 2]


@pytest.mark.parametrize("trouble", ["dead", "hung", "no member"])
def test_a_sheep_in_trouble_gets_nothing(host: Host, trouble: str) -> None:
    """Not even its own volumes."""
    host.report(0, 1, 2)
    assert [host.place(key) for key in (b"a", b"b")] == [0, 1]
    if trouble == "dead":
        host.links[1].close()
    elif trouble == "hung":
        host.now_s += SILENT_S + 1
    else:
        host.report(1, serving=False)
    host.report(0, 2)

    assert {host.place(key) for key in (b"b", b"c", b"d")} == {0, 2}


def test_the_first_to_start_does_not_get_all(host: Host) -> None:
    """Guests reconnect at once after a restart of the service. They wait for the other sheep, but not for ever."""
    host.report(0)
    assert [host.place(key) for key in (b"a", b"b", b"c")] == [0, 1, 2]

    host.now_s += START_S
    host.report(0)
    assert {host.place(key) for key in (b"b", b"d")} == {0}


def test_the_socket_lasts_while_a_sheep_wants_it(host: Host, tmp_path: Path) -> None:
    """It does not end with the sheep that asked first."""
    path = tmp_path / "s"
    for number in (0, 1):
        host.say(number, siblings.LISTEN, f"unix:{path}")
        assert host.heard(number) == [[siblings.LISTENING, f"unix:{path}", [f"unix:{path}"], ""]]
    host.links[0].close()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        host.turn()
        assert [message[0] for message in host.heard(1)] == [siblings.CONNECTION]

    host.say(1, siblings.CLOSE, f"unix:{path}")
    assert not path.exists()


def test_a_restarted_sheep_gets_the_keys(host: Host) -> None:
    """Except those that were unloaded."""
    for name, secret in ((b"a", b"1"), (b"b", b"2"), (b"a", b"")):
        host.say(0, siblings.SECRET, name, secret)
    host.links.append(host.start(with_host=False))
    host.turn()

    assert len(host.heard(1)) == 3
    assert host.heard(3) == [[siblings.SECRET, b"b", b"2"]]
