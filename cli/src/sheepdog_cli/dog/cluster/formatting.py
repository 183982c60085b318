"""``dog cluster format``: creates a new, empty cluster."""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import Annotated

from typer import Option, Typer

from sheepdog.client import admin
from sheepdog.errors import TransportError
from sheepdog.model.node import VnodeMode
from sheepdog.model.stores import CLASSIC_STORES, PACKS_MISSING, PACKS_STORE
from sheepdog.model.timestamps import pack_time
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.cluster.options import DefaultCopies
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Force
from sheepdog_cli.dog.output import QUESTION, confirm, confirm_banner
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, complain, describe, ending, fail
from sheepdog_cli.dog.suggestions import store_names
from sheepdog_cli.dog.values import parse_shift
from sheepdog_cli.dog.vdi.common import choose_redundancy, shard_count
from sheepdog_cli.dog.vdi.options import SHIFTS, RedundancyPlugin

STORE_LIST_BYTES = 512
DEFAULT_STORE = "plain"
STATUS_OF_ANY_FIXED = "there are vnode strategy of sheep is"

app = Typer()


@app.command("format", context_settings=classic("bcltaphzTVRfF"))
def format_command(
    session: Session,
    store: Annotated[
        str | None,
        Option(
            "-b", "--store", autocompletion=store_names, help="store of all nodes (default: plain; with --thin: packs)"
        ),
    ] = None,
    redundancy: DefaultCopies = None,
    lock: Annotated[bool, Option("-l", "--lock", help="enforce volume locks")] = False,
    strict: Annotated[
        bool, Option("-t", "--strict", help="refuse writes while there are fewer zones than replicas")
    ] = False,
    shift: Annotated[
        int,
        Option(
            "-z",
            "--block_size_shift",
            metavar="shift",
            parser=parse_shift,
            autocompletion=SHIFTS,
            help="default log2 of the object size, 20 to 31",
        ),
    ] = 0,
    fixed: Annotated[bool, Option("-V", "--fixedvnodes", help="use a fixed number of vnodes on every node")] = False,
    recycle: Annotated[bool, Option("-R", "--recyclevid", help="reuse the ids of deleted volumes")] = False,
    force: Force = False,
    avoid_diskfull: Annotated[
        bool, Option("-F", "--avoid-diskfull", help="skip recovery that would fill a disk")
    ] = False,
    plugin: RedundancyPlugin = None,
    thin: Annotated[bool, Option("--thin", help="store only written blocks, and share them with snapshots")] = False,
) -> None:
    """Create a new, empty cluster."""
    session.load_nodes()
    flags = {
        admin.FLAG_STRICT: strict,
        admin.FLAG_USE_LOCK: lock,
        admin.FLAG_RECYCLE_VID: recycle,
        admin.FLAG_AVOID_DISKFULL: avoid_diskfull,
        admin.FLAG_THIN: thin,
    }
    shards = 0 if plugin is None else shard_count(redundancy)
    format_cluster(
        session,
        store=store,
        copies=redundancy.copies if redundancy else 0,
        policy=redundancy.policy if redundancy else 0,
        shift=shift,
        flags=sum(flag for flag, wanted in flags.items() if wanted),
        fixed=fixed,
        force=force,
    )
    if shards:
        choose_redundancy(session, shards, plugin, "The cluster is formatted, but cannot use this erasure code")


def format_cluster(
    session: Session,
    *,
    store: str | None,
    copies: int,
    policy: int,
    shift: int,
    flags: int,
    fixed: bool | None,
    force: bool,
) -> None:
    """Formats the cluster, after asking for any necessary confirmation.

    :param store: ``None`` for the default of this kind of cluster.
    :param copies: 0 for the daemon's default.
    :param fixed: whether the numbers of virtual nodes are fixed; ``None``: as the sheep were started.
    :raises Quit: the user declined, or the sheep refused and the error was printed.
    """
    if not check_vnode_strategy(session, fixed):
        flags |= admin.FLAG_AUTO_VNODES
    if session.mode is VnodeMode.DISK:
        flags |= admin.FLAG_DISK_MODE
    zones = len({node.zone for node in session.nodes if node.vnodes})
    if copies > zones > 0:  # a cluster of gateways stores nothing, so the number does not matter
        confirm(f"Number of copies ({copies}) is larger than number of zones ({zones}).\n{QUESTION}")
    with ending("Format failed: I/O error", EXIT_SYSTEM):
        if admin.any_vid(session.call) and not force:
            confirm_banner("Caution! The cluster is not empty.")
    if store is None:
        store = PACKS_STORE if flags & admin.FLAG_THIN and PACKS_STORE in _stores(session).split() else DEFAULT_STORE
    sys.stdout.write(f"using backend {store} store\n")
    sys.stdout.flush()
    make(session, store=store, copies=copies, policy=policy, shift=shift, flags=flags)


def make(session: Session, *, store: str, copies: int, policy: int, shift: int, flags: int) -> None:
    """Formats the cluster without asking. The arguments and errors are those of ``format_cluster``."""
    variant = admin.pack_cluster_variant(
        ctime=pack_time(time.time()), copies=copies, policy=policy, flags=flags, shift=shift
    )
    with ending("Format failed: I/O error", EXIT_SYSTEM):
        response = session.call(Op.MAKE_FS, variant=variant, body=store.encode() + b"\0")
    if response.result == Result.SUCCESS:
        return
    complain(f"Format failed: {describe(response.result)}")
    if response.result == Result.NO_STORE:
        if names := _stores(session):
            sys.stdout.write("Available stores:\n" + "-" * 39 + "\n" + names + "\n")
        if store == PACKS_STORE or (flags & admin.FLAG_THIN and store in CLASSIC_STORES and store in names.split()):
            complain(PACKS_MISSING)
    if flags & admin.FLAG_THIN and response.result in (Result.NO_SUPPORT, Result.INVALID_PARMS):
        complain("The original Sheepdog cannot form a thin cluster.")
    raise Quit(EXIT_SYSTEM)


def check_vnode_strategy(session: Session, fixed: bool | None) -> bool:
    """Checks that every storage node was started with the requested vnode strategy. Returns whether it is fixed.

    :param fixed: ``None`` accepts either strategy, if all nodes have the same.
    :raises Quit: a node has another strategy; the error was printed.
    """
    for node in session.nodes:
        with ending("Failed to get cluster information", EXIT_SYSTEM):
            info = admin.cluster_info(partial(session.call, node=node))
        if node.vnodes == 0:
            continue
        auto = bool(info.flags & admin.FLAG_AUTO_VNODES)
        if fixed is None:
            fixed = not auto
        if fixed and auto:
            fail(f"Can not apply the option of '-V', because {STATUS_OF_ANY_FIXED} auto in the cluster")
        if not fixed and not auto:
            fail(f"Need to specify the option of '-V', because {STATUS_OF_ANY_FIXED} fixed in the cluster")
    return bool(fixed)


def _stores(session: Session) -> str:
    """The names of the stores that the sheep has, with blanks between them; empty if it does not answer."""
    try:
        response = session.call(Op.GET_STORE_LIST, data_length=STORE_LIST_BYTES)
    except TransportError:
        return ""
    return bytes(response.body).split(b"\0", 1)[0].decode("ascii", "replace")
