"""``dog benchmark io``: writes whole objects of a preallocated vdi, round robin. Meant to be combined with ``-T``."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

from typer import Option, Typer

from sheepdog.client import volume
from sheepdog.client.connection import Connection
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.ids import data_oid, format_oid
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Force
from sheepdog_cli.dog.output import confirm
from sheepdog_cli.dog.passphrases import header_of
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, classic_words, complain, fail, name_bytes
from sheepdog_cli.dog.values import NO_SELECTOR, U32_MAX
from sheepdog_cli.dog.vdi.common import complain_object, open_failure
from sheepdog_cli.dog.vdi.options import VolumeName
from sheepdog_cli.sizes import parse_decimal

WRITES_DEFAULT = 1000
DYNAMIC_THREADS = 16
QUESTION = (
    "Caution! benchmark io command will erase all data of target VDI.\n Are you sure you want to continue? [yes/no]"
)

app = Typer(name="benchmark")


def _queue(text: str) -> str:
    if text not in ("ordered", "dynamic", "fixed"):
        complain(f"unknown workqueue type: {text}")
        fail("assumed workqueue types: ordered, dynamic", EXIT_SYSTEM)
    return text


def _number(text: str) -> int:
    number = parse_decimal(text, 1, U32_MAX)
    if number is None:
        fail(f"Invalid number '{text}'")
    return number


@app.command("io", context_settings=classic("aprhTfwtn"))
def measure(
    session: Session,
    shown: VolumeName,
    force: Force = False,
    queue: Annotated[
        str,
        Option(
            "-w", "--workqueue", metavar="type", parser=_queue, help="type of work queue: ordered, dynamic or fixed"
        ),
    ] = "ordered",
    total: Annotated[
        int, Option("-t", "--total", metavar="number", parser=_number, help="number of writes")
    ] = WRITES_DEFAULT,
    fixed_threads: Annotated[
        int, Option("-n", "--nr-threads", metavar="number", parser=_number, help="number of threads of a fixed queue")
    ] = 1,
) -> None:
    """Measure write performance on a volume."""
    session.load_nodes()
    if not force:
        confirm(QUESTION)
    inode = _open(session, shown)
    if header_of(inode) is not None:
        fail(f"VDI {shown} is encrypted, and the benchmark would overwrite its keys; use another VDI", EXIT_SYSTEM)
    owned = dict(inode.map.items())
    count = inode.header.objects
    if not count or any(owned.get(index) != inode.vid for index in range(count)):
        fail(f"VDI {shown} has unallocated data", EXIT_SYSTEM)
    threads = {"ordered": 1, "dynamic": DYNAMIC_THREADS}.get(queue, fixed_threads)
    writer = _Writer(session, inode)
    try:
        with ThreadPoolExecutor(threads) as pool:
            indexes = (number % count for number in range(total))
            for failure in pool.map(writer.write, indexes):
                if failure is not None:
                    pool.shutdown(cancel_futures=True)
                    fail(failure)
    finally:
        writer.close()


def _open(session: Session, shown: str) -> volume.Inode:
    try:
        return volume.open_vdi(session.call, name_bytes(shown))
    except (volume.OpenError, TransportError) as error:
        complain_object(error)
        complain(open_failure(shown, NO_SELECTOR, classic_words(error)))
        fail(f"failed to lookup VDI {shown}: {classic_words(error)}", EXIT_SYSTEM)


class _Writer:
    """Writes objects; each thread has a connection of its own."""

    def __init__(self, session: Session, inode: volume.Inode) -> None:
        self._session = session
        self._inode = inode
        self._zeros = bytes(inode.object_bytes)
        self._local = threading.local()
        self._connections: list[Connection] = []

    def write(self, index: int) -> str | None:
        """Writes one object, and returns an error message if that fails."""
        header = self._inode.header
        oid = data_oid(header.vdi_id, index)
        try:
            connection = getattr(self._local, "connection", None)
            if connection is None:
                connection = self._local.connection = self._session.open()
                self._connections.append(connection)
            volume.write_object(
                connection.request, oid, self._zeros, copies=header.nr_copies, policy=header.copy_policy
            )
        except (RequestError, TransportError) as error:
            return f"failed to write object {format_oid(oid)}, {classic_words(error)}"
        return None

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
