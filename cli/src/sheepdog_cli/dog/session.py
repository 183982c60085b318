"""The connections of a command of dog to the sheep, and the ways in which a command ends.

Messages that many commands share are printed here, in the wording that scripts expect.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

from sheepdog.client import admin
from sheepdog.client.connection import (
    ConnectError,
    Connection,
    ConnectionLost,
    Response,
    format_address,
    open_socket,
)
from sheepdog.errors import ProtocolError, RequestError, SheepdogError, TransportError
from sheepdog.model.limits import NAME_BYTES_MAX
from sheepdog.model.node import Node, VnodeMode
from sheepdog.wire.results import Result
from sheepdog.wire.results import describe as describe
from sheepdog_cli.dog.terminal import cells, printable

EXIT_SUCCESS = 0
EXIT_FAILURE = 1
EXIT_SYSTEM = 2
EXIT_EXISTS = 3
EXIT_MISSING = 5
EXIT_USAGE = 64
EXIT_DAEMON_REFUSED = 255


REQUEST_ERRORS = (RequestError, ProtocolError, TransportError)  # refusal, malformed answer, or no answer
CONNECT_ATTEMPTS = 2
SIDE_BY_SIDE = 32  # connections that are made at once


class Quit(Exception):
    """The command ends with this exit code; everything was printed already."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Usage(Quit):
    """As ``Quit``, but the usage of the command follows on stdout."""

    def __init__(self, code: int = EXIT_USAGE) -> None:
        super().__init__(code)


def complain(text: str) -> None:
    """Prints one line on stderr, after flushing stdout. Control characters are escaped, so a name cannot add a line."""
    sys.stdout.flush()
    sys.stderr.write(printable(text, "\t", terminal=sys.stderr.isatty()) + "\n")
    sys.stderr.flush()


def advise(*lines: str) -> None:
    """Prints the lines on stderr if that is a terminal. Scripts compare the stderr of the original's commands."""
    if sys.stderr.isatty():
        for line in lines:
            complain(line)


def fail(text: str | None, code: int = EXIT_FAILURE) -> NoReturn:
    if text is not None:
        complain(text)
    raise Quit(code)


def misuse(*lines: str, advice: str | None = None) -> NoReturn:
    """Prints the lines on stderr and the usage on stdout, and exits with 64. Only a terminal gets the advice."""
    for line in lines:
        complain(line)
    if advice:
        advise(advice)
    raise Usage


@contextmanager
def ending(failure: str | None, code: int = EXIT_FAILURE) -> Iterator[None]:
    """A refused or unanswered request ends the command: its reason goes to stderr, and then ``failure``."""
    try:
        yield
    except REQUEST_ERRORS as error:
        if not isinstance(error, TransportError):  # the session has reported that
            complain(str(error))
        fail(failure, code)


@contextmanager
def reporting(
    errors: type[Exception] | tuple[type[Exception], ...], failure: str = "", code: int = EXIT_FAILURE
) -> Iterator[None]:
    """One of these errors ends the command with one line: ``failure``, if there is one, and the reason."""
    try:
        yield
    except errors as error:
        reason = os.strerror(error.errno or 0) if isinstance(error, OSError) else str(error)
        fail(f"{failure}: {reason}" if failure else reason, code)


def classic_words(error: SheepdogError) -> str:
    """What the original dog prints for an error. In a thin cluster, it also names the hosts that are missing."""
    words = describe(Result.EIO if isinstance(error, TransportError | ProtocolError) else error.result)
    return f"{words}; {error.absent}" if error.absent else words


def decode_map(body: bytes | bytearray | memoryview) -> dict[str, Any] | None:  # Any: CBOR values
    """The CBOR map in an answer; ``None`` if the answer is not a valid map."""
    import cbor2

    try:
        found = cbor2.loads(body)
    except cbor2.CBORDecodeError, ValueError:
        return None
    return found if isinstance(found, dict) else None


class Session:
    """One invocation of dog.

    Connections are kept by address and made when first needed. If a request cannot reach its sheep, the session prints
    that on stderr and raises ``TransportError``; the command then adds its own line.
    """

    def __init__(
        self,
        host: str,
        port: int,
        connect: Callable[[str], socket.socket] = open_socket,
        *,
        target: str = "",
        certificate: str | None = None,
    ) -> None:
        """:param target: `` -a HOST -p PORT`` as far as they were typed, for commands that a message proposes.
        :param certificate: the value of ``--certificate``, for programs that the command starts.
        """
        self.target = target
        self.certificate = certificate
        self.host = host
        self.port = port
        self.address = format_address(host, port)
        self.nodes: tuple[Node, ...] = ()
        self.mode: VnodeMode  # whether vnodes belong to nodes or disks; set by ``load_nodes``
        self.epoch = 0
        self.connect = connect
        self.connections: dict[str, Connection] = {}
        self._reached = False
        self._hinted = False
        self._unreachable: dict[str, ConnectError] = {}  # found by _reach_all, not yet reported

    def open(self, address: str | None = None) -> Connection:
        """Opens a separate connection for the caller, to the contacted sheep or another.

        :raises ConnectError: the connection failed; the error was printed.
        """
        address = address or self.address
        for attempt in range(CONNECT_ATTEMPTS):
            try:
                if address in self._unreachable:
                    raise self._unreachable.pop(address)
                return Connection(address, connect=self.connect)
            except ConnectError as error:
                complain(str(error))
                if attempt == CONNECT_ATTEMPTS - 1 or isinstance(error.__cause__, TimeoutError):
                    raise  # a timeout is not retried
        raise AssertionError("unreachable")

    def _reach_all(self) -> None:
        """Connects in parallel to all nodes that have no connection yet, and records the failures.

        A command that asks one other node asks them all, so several dead hosts cost only one timeout.
        """
        from concurrent.futures import ThreadPoolExecutor

        def reach(address: str) -> Connection | ConnectError:
            try:
                return Connection(address, connect=self.connect)
            except ConnectError as error:
                return error

        addresses = {format_address(node.id.host, node.id.port) for node in self.nodes} - set(self.connections)
        with ThreadPoolExecutor(SIDE_BY_SIDE) as threads:
            for address, found in zip(addresses, threads.map(reach, addresses), strict=True):
                if isinstance(found, ConnectError):
                    self._unreachable[address] = found
                else:
                    self.connections[address] = found

    def call(self, opcode: int, *, node: Node | None = None, **fields: Any) -> Response:  # Any: Connection.request
        """The answer of the contacted sheep, or of ``node``.

        :raises TransportError: the sheep is unreachable or the connection broke; the error was printed.
        """
        response = self._speak(node, lambda connection: connection.request(opcode, **fields))
        if response.result == Result.VER_MISMATCH and not self._hinted:
            self._hinted = True
            complain("It may require a certificate: use --certificate FILE or set SHEEPDOG_CERTIFICATE")
        return response

    def read_all(self, reads: Sequence[tuple[int, int, int]], *, flags: int = 0) -> list[Response]:
        """As ``Connection.read_all`` of the contacted sheep.

        :raises TransportError: as ``call``.
        """
        return self._speak(None, lambda connection: connection.read_all(reads, flags=flags))

    def is_private(self) -> bool:
        """Whether the connection to the contacted sheep is safe from eavesdropping.

        :raises TransportError: as ``call``.
        """
        return self._speak(None, lambda connection: connection.private)

    def knows_extensions(self) -> bool:
        """Whether the contacted sheep is one of this project, and not the original.

        :raises TransportError: as ``call``.
        """
        return self._speak(None, lambda connection: connection.knows_extensions())

    def _speak[T](self, node: Node | None, ask: Callable[[Connection], T]) -> T:
        address = self.address if node is None else format_address(node.id.host, node.id.port)
        if node is not None and not self._reached:
            self._reached = True
            self._reach_all()
        connection = self.connections.get(address)
        if connection is None:
            connection = self.connections[address] = self.open(address)
        try:
            return ask(connection)
        except KeyboardInterrupt:
            connection.close()  # the answer is still outstanding, so cleanup code needs a new connection
            del self.connections[address]
            raise
        except (ConnectionLost, ProtocolError) as error:
            classic, _, cause = str(error).partition("; ")
            complain(classic)  # scripts match this line
            if cause:
                complain(cause)
            connection.close()
            del self.connections[address]
            raise error if isinstance(error, TransportError) else ConnectionLost(str(error)) from error

    def demand(
        self, opcode: int, failure: str | None, code: int = EXIT_FAILURE, **fields: Any
    ) -> Response:  # Any: as above
        """The response to a request that must succeed. Otherwise the command ends, as with ``ending``."""
        with ending(failure, code):
            return admin.expect(self.call(opcode, **fields))

    def result(self, opcode: int, **fields: Any) -> int:  # Any: as above
        """The result code of a request; EIO if there is no response."""
        try:
            return self.call(opcode, **fields).result
        except TransportError:
            return Result.EIO

    def simple(self, opcode: int, *, node: Node | None = None, **fields: Any) -> Response:  # Any: as above
        """As ``call``, but a refusal is printed on stderr and raised.

        :raises RequestError: the sheep refused.
        """
        response = self.call(opcode, node=node, **fields)
        if response.result != Result.SUCCESS:
            words = describe(response.result)
            complain(f"Response's result: {words}")
            raise RequestError(words, result=response.result)
        return response

    def load_nodes(self) -> None:
        """Sets ``nodes``, ``mode`` and ``epoch`` to those of the contacted sheep, or ends the command."""
        try:
            self.nodes, self.mode = admin.members(self.call)
            self.epoch = admin.current_epoch(self.call)
        except (RequestError, TransportError) as error:
            if isinstance(error, RequestError):
                complain(f"Failed to update node list: {describe(error.result)}")
            fail("Failed to get node list", EXIT_SYSTEM)

    def close(self) -> None:
        for connection in self.connections.values():
            connection.close()
        self.connections.clear()


def pad(text: str, width: int) -> str:
    """The text padded to that width; it is right-aligned if ``width`` is negative.

    The width counts the cells of a terminal, and elsewhere bytes, as printf does.
    """
    text = as_text(text)
    blanks = " " * (abs(width) - (cells(text) if sys.stdout.isatty() else len(os.fsencode(text))))
    return blanks + text if width < 0 else text + blanks


def column_width(texts: Iterable[str], usual: int) -> int:
    """The width for ``pad``. On a terminal the longest text fits; scripts get the released layout."""
    return max([usual, *(cells(as_text(text)) for text in texts)]) if sys.stdout.isatty() else usual


def name_bytes(text: str) -> bytes:
    """A vdi name, tag or key as it is stored, without the NUL.

    :raises Quit: it is too long; the error was printed. Truncated, it could name something else.
    """
    raw = os.fsencode(text)
    if len(raw) > NAME_BYTES_MAX:
        fail(f"A name, tag or key has at most {NAME_BYTES_MAX} bytes, not {len(raw)}: {text[:40]}...", EXIT_USAGE)
    return raw


def name_text(raw: bytes) -> str:
    """A stored name for display, with its control characters escaped."""
    return as_text(os.fsdecode(raw))


def as_text(text: str) -> str:
    """A user's text for a line on stdout: its control characters, line ends among them, are spelled out."""
    return text if text.isprintable() else printable(text, terminal=sys.stdout.isatty())
