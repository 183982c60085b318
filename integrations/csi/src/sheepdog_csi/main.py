"""The program ``sheepdog-csi``."""

from __future__ import annotations

import argparse
import logging
import os
import resource
import signal
import sys
import threading
from collections.abc import Sequence
from importlib.metadata import version

from sheepdog.client.connection import parse_address
from sheepdog.client.management import Client
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.attachments import canonical_host
from sheepdog.model.inert import inert
from sheepdog_csi.controller import Controller
from sheepdog_csi.devices import Devices
from sheepdog_csi.local_sheep import LocalSheep
from sheepdog_csi.node import Node
from sheepdog_csi.server import Identity, start_server
from sheepdog_csi.snapshots import Snapshots
from sheepdog_map.records import Endpoint, Records

logger = logging.getLogger(__name__)

SHEEP = "unix:/var/lib/sheepdog/sock"
NBD = ("unix:/run/sheepdog/nbd.sock", "127.0.0.1:10809")
PATIENCE_S = 20.0  # the caller repeats a call that fails
FILES_MAX = 1 << 16
REVIVE_S = 2.0
STOP_S = 20.0  # for running calls; Kubernetes kills a container after 30 s


def make_parser() -> argparse.ArgumentParser:
    """The parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="sheepdog-csi",
        description="Provides Sheepdog volumes to Kubernetes and other users of the Container Storage Interface.",
        epilog="An address is HOST:PORT or unix:PATH. docs/kubernetes.md has the details.",
    )
    add = parser.add_argument
    add("role", choices=("controller", "node", "all"), help="manage volumes, mount them on this host, or do both")
    add(
        "--endpoint",
        metavar="SOCKET",
        default=os.environ.get("CSI_ENDPOINT"),
        help="the Unix socket to serve, as PATH or unix://PATH (default: $CSI_ENDPOINT)",
    )
    add(
        "--sheep",
        metavar="ADDRESS",
        action="append",
        help=f"a sheep; a node uses the first one, which must be its host's own (repeatable; default: {SHEEP})",
    )
    add("--certificate", metavar="FILE", help="an administrator's certificate, for sheep that are reached by TCP")
    add(
        "--nbd",
        metavar="ADDRESS",
        action="append",
        help=f"where the host's sheep serves NBD (repeatable; default: {', then '.join(NBD)})",
    )
    add("--node-id", metavar="IP", help="this host's address in attachments (default: that of its sheep)")
    add("--topology", action="store_true", help="report one topology for all nodes, as capacity tracking needs")
    add("--verbose", action="store_true", help="also log the calls that change nothing")
    add("--version", action="version", version=f"%(prog)s {version('sheepdog-csi')}")
    return parser


def _socket_path(endpoint: str | None) -> str:
    path = (endpoint or "").removeprefix("unix:")
    if not path or "://" in path:
        raise ConfigError("specify a Unix socket with --endpoint, such as unix:///csi/csi.sock")
    return os.path.abspath(path.removeprefix("//"))


def _endpoint(sheep: str, nbd: Sequence[str], certificate: str | None) -> Endpoint:
    for address in (sheep, *nbd):
        try:
            parse_address(address)
        except ValueError:
            raise ConfigError(f"{address!r} is not an address; specify HOST:PORT or unix:PATH") from None
    return Endpoint(sheep, tuple(nbd), os.path.abspath(certificate) if certificate else "")


def _only_sheep(addresses: Sequence[str], certificate: str | None) -> LocalSheep | None:
    """A controller with only a socket stays with that sheep, because the other members would not trust it."""
    bound = len(addresses) == 1 and addresses[0].startswith("unix:") and not certificate
    return LocalSheep(Endpoint(addresses[0], ())) if bound else None


def _keep_connected(devices: Devices, stop: threading.Event) -> None:
    """Revives the devices until the driver stops, and logs each problem once."""
    logged: dict[str, str] = {}
    while True:
        problems = {}
        for volume_id in devices.volume_ids():
            try:
                devices.revive(volume_id)
            except (SheepdogError, OSError) as error:
                problems[volume_id] = inert(str(error))
        for volume_id, problem in problems.items() - logged.items():
            logger.warning("cannot reconnect the volume %s yet: %s", volume_id, problem)
        logged = problems
        if stop.wait(REVIVE_S):
            return


def _serve(options: argparse.Namespace) -> None:
    path, addresses = _socket_path(options.endpoint), options.sheep or [SHEEP]
    topology, only = options.topology, _only_sheep(addresses, options.certificate)
    # A controller that cannot fail over is not ready without its sheep, so that a controller on another host takes
    # over. For a node service, a restart would not help.
    replaceable = only if options.role == "controller" else None
    servants: list[object] = [Identity(lambda: replaceable is None or replaceable.serves(), topology=topology)]
    devices = None
    if options.role != "node":
        cluster = only.cluster if only else Client(addresses, certificate=options.certificate, patience_s=PATIENCE_S)
        servants += [Controller(cluster), Snapshots(cluster)]
    if options.role != "controller":
        sheep = LocalSheep(_endpoint(addresses[0], options.nbd or NBD, options.certificate))
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # each mapper keeps three files open
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, FILES_MAX), files_max))
        devices = Devices(sheep, Records())
        node_id = canonical_host(options.node_id) if options.node_id else ""
        servants.append(Node(sheep, devices, node_id, topology=topology))
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    server = start_server(path, servants)
    logger.info("serving the role %s on %s", options.role, path)
    try:
        if devices is not None:
            _keep_connected(devices, stop)
        stop.wait()
    finally:
        server.stop(STOP_S).wait()


def main(words: Sequence[str] | None = None) -> int:
    """Serves until SIGTERM, and returns the exit code. Mounts and devices stay."""
    options = make_parser().parse_args(words)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO)
    logging.getLogger("sheepdog_csi").setLevel(logging.DEBUG if options.verbose else logging.INFO)
    try:
        _serve(options)
    except SheepdogError as error:
        sys.stderr.write(f"sheepdog-csi: {inert(str(error))}\n")
        return 2
    return 0
