"""``dog cluster shutdown``, ``reweight`` and ``recover``: requests without arguments to the whole cluster."""

from __future__ import annotations

import sys

from sheepdog.errors import RequestError, TransportError
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.output import QUESTION, confirm
from sheepdog_cli.dog.session import Quit, Session, Usage, describe, fail

NODE_LIST_BYTES = 6144 * 80

CAUTION = """\
Caution! First try to start every node of the cluster; it then resumes automatically.
Force only if nodes are permanently lost or have changed their addresses, and start
all remaining nodes first. Data stored only on the missing nodes cannot be read.

"""


def run(session: Session) -> None:
    if session.command.name == "recover":
        _recover(session)
        return
    opcode = Op.SHUTDOWN if session.command.name == "shutdown" else Op.REWEIGHT
    try:
        session.simple(opcode)
    except (RequestError, TransportError):
        if opcode == Op.SHUTDOWN:
            fail("failed to execute request")
        raise Quit(1) from None


def _recover(session: Session) -> None:
    if not session.nested:
        raise Usage
    word = session.nested[0]
    if word == "force":
        _force(session)
        return
    try:
        session.simple(Op.ENABLE_RECOVER if word == "enable" else Op.DISABLE_RECOVER)
    except (RequestError, TransportError):
        raise Quit(1) from None
    sys.stdout.write(f"Cluster recovery: {word}\n")


def _force(session: Session) -> None:
    if not session.options.force:
        confirm(CAUTION + QUESTION)
    try:
        response = session.call(Op.FORCE_RECOVER, data_length=NODE_LIST_BYTES)
    except TransportError:
        fail("failed to execute request")
    if response.result != Result.SUCCESS:
        fail(f"failed to execute request, {describe(response.result)}")
