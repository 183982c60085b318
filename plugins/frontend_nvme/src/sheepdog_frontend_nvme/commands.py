"""``dog nvme``: where NVMe hosts find a volume, and the secrets with which they authenticate."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.api import InvalidParameters, VdiNotFound, read_secret
from sheepdog.client.management import Client
from sheepdog_cli.api import EXIT_MISSING, EXIT_USAGE, Json, Session, VolumeName, advise, complain, fail, print_json

SHEEPDOG_API = (1, 2)

app = Typer(name="nvme")
secret_commands = Typer(name="secret", help="Manage the DH-HMAC-CHAP secrets of NVMe hosts.")
app.add_typer(secret_commands)

HostNqn = Annotated[str, Argument(metavar="<host-nqn>")]


@app.command("target")
def show_target(session: Session, name: VolumeName, as_json: Json = False) -> None:
    """Show the NQN, the UUID and the portals of a volume."""
    try:
        target = Client(session.call).nvme_target(name)
    except VdiNotFound:
        fail(f"There is no volume {name}; 'dog vdi list' shows the volumes", EXIT_MISSING)
    if as_json:
        print_json(asdict(target))
    else:
        lines = [("Subsystem", target.nqn), ("Device", f"/dev/disk/by-id/nvme-uuid.{target.uuid}")]
        lines += [("Portal", f"{portal.host} port {portal.port}") for portal in target.portals]
        sys.stdout.writelines(f"{label:<10} {value}\n" for label, value in lines)
    for node in target.silent:
        complain(f"Node {node} did not report its portals")
    if not target.portals:
        complain('No node serves NVMe; add nvme = "4420" to the configuration of some, and restart them')
    elif not as_json:
        first = target.portals[0]
        advise(f"On an attached host, run: nvme connect-all -t tcp -a {first.host} -s {first.port} --ctrl-loss-tmo=-1")


@secret_commands.command("set")
def set_secret(
    session: Session,
    host: HostNqn,
    secret_file: Annotated[str, Option(metavar="file", help="file with the host's secret, or - for stdin")],
    controller_secret_file: Annotated[
        str | None, Option(metavar="file", help="file with the secret by which the nodes prove themselves to the host")
    ] = None,
) -> None:
    """Make a host authenticate with a secret from 'nvme gen-dhchap-key'."""
    paths = (path for path in (secret_file, controller_secret_file) if path is not None)
    _change(session, host, " ".join(map(_read, paths)))
    sys.stdout.write(f"{host.strip()} must authenticate on each new connection\n")


@secret_commands.command("remove")
def remove_secret(session: Session, host: HostNqn) -> None:
    """Let a host connect without a secret."""
    _change(session, host, None)
    sys.stdout.write(f"{host.strip()} has no secret\n")


@secret_commands.command("list")
def list_secrets(session: Session, as_json: Json = False) -> None:
    """List the hosts that have a secret."""
    hosts = Client(session.call).list_hosts_with_secrets()
    if as_json:
        print_json(hosts)
    else:
        sys.stdout.writelines(f"{host}\n" for host in hosts)


def _read(path: str) -> str:
    if path.startswith("DHHC-"):
        fail("Give a file with the secret, not the secret itself: all users can see a command line", EXIT_USAGE)
    secret = sys.stdin.readline().strip() if path == "-" else read_secret(path, "the secret file")
    if not secret:
        fail(f"There is no secret in {'stdin' if path == '-' else path}; 'nvme gen-dhchap-key' makes one", EXIT_USAGE)
    return secret


def _change(session: Session, host: str, secrets: str | None) -> None:
    try:
        Client(session.call).set_host_secrets(host, secrets)
    except InvalidParameters as error:
        fail(f"Failed to change the secret: {error}", EXIT_USAGE)
