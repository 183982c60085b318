"""``dog trace``: traces a sheep by request (``sheepdog.daemon.data.requests.tracing``), or the original by function.

The buffer that ``disable`` fetches is an array of 80-byte items: i32 kind (0 entry, 1 return), thread name (20 bytes),
i32 depth, function name (36 bytes), then two u64, the times of entry and return in nanoseconds.
"""

from __future__ import annotations

import os
import sys
from struct import Struct

from typer import Typer

from sheepdog.client import admin
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import Session, describe, ending, fail, reporting

TRACE_FILE = os.path.join(os.environ.get("TMPDIR") or "/tmp", "tracefile")
BUFFER_BYTES = 1 << 20
STATUS_BYTES = 1 << 20
RETURN = 1
_ITEM = Struct("<i20si36sQQ")

app = Typer(name="trace")
graph = Typer(name="graph", help="Show the function trace.", context_settings=classic("aph"))
app.add_typer(graph)


@app.command("enable", context_settings=classic("aph"))
def enable(session: Session, tracer: str) -> None:
    """Start a tracer."""
    _switch(session, tracer, enable=True)


@app.command("disable", context_settings=classic("aph"))
def disable(session: Session, tracer: str) -> None:
    """Stop a tracer and fetch its trace."""
    _switch(session, tracer, enable=False)


def _switch(session: Session, tracer: str, *, enable: bool) -> None:
    opcode = Op.TRACE_ENABLE if enable else Op.TRACE_DISABLE
    result = session.result(opcode, variant=bytes(32), body=os.fsencode(tracer) + b"\0")
    if result == Result.NO_SUPPORT:
        fail(f"no such tracer {tracer}")
    if result == Result.INVALID_PARMS:
        fail(f"tracer {tracer} is {'already' if enable else 'not'} enabled")
    if result != Result.SUCCESS:
        fail(describe(result))
    if not enable:
        _fetch(session)


def _fetch(session: Session) -> None:
    with reporting(OSError, f"cannot write {TRACE_FILE}"):
        with open(TRACE_FILE, "wb") as target, ending(None):
            while True:
                response = session.call(Op.TRACE_READ_BUF, data_length=BUFFER_BYTES)
                target.write(response.body)
                if response.result != Result.AGAIN:
                    admin.expect(response)
                    return
                if not response.body:
                    return  # a sheep that has never recorded anything would answer AGAIN forever


@app.command("status", context_settings=classic("aph"))
def status(session: Session) -> None:
    """Show the tracers."""
    sys.stdout.write(_text(bytes(session.demand(Op.TRACE_STATUS, None, data_length=STATUS_BYTES).body)))


def _items() -> list[tuple[int, bytes, int, bytes, int, int]]:
    try:
        with open(TRACE_FILE, "rb") as source:
            data = source.read()
    except FileNotFoundError:
        data = b""
    except OSError as error:
        fail(f"cannot read {TRACE_FILE}: {os.strerror(error.errno or 0)}")
    items = list(_ITEM.iter_unpack(data[: len(data) // _ITEM.size * _ITEM.size]))
    if not items:
        fail("trace file is empty")
    return items


def _text(raw: bytes) -> str:
    return raw.split(b"\0", 1)[0].decode("utf-8", "replace")


@graph.command("cat")
def cat() -> None:
    """Print every call."""
    items = _items()
    out = sys.stdout.write
    out("   Thread Name      |  Time(us)  |  Function Graph\n" + "-" * 50 + "\n")
    for kind, thread, depth, function, entered, returned in items:
        out(f"{_text(thread):<20}|")
        if kind == RETURN:
            microseconds, rest = divmod(max(returned - entered, 0), 1000)
            out(f"{microseconds:8d}.{rest:<3d}|")
        else:
            out(" " * 12 + "|")
        out("   " * max(depth, 0) + ("}" if kind == RETURN else f"{_text(function)}() {{") + "\n")


@graph.command("stat")
def stat() -> None:
    """Print the time per function."""
    items = _items()
    totals: dict[str, tuple[int, int]] = {}
    for kind, _, _, function, entered, returned in items:
        if kind == RETURN:
            time, calls = totals.get(_text(function), (0, 0))
            totals[_text(function)] = (time + max(returned - entered, 0), calls + 1)
    out = sys.stdout.write
    out("   Total (s)   Per Call (ms)   Calls   Name\n")
    for name, (time, calls) in sorted(totals.items(), key=lambda entry: -entry[1][0]):
        out(f"{time / 1e9:10.3f}   {time / calls / 1e6:10.3f}        {calls:5d}   {name}\n")
