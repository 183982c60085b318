"""The program ``sheepfs``: mounts a cluster with the options of the original, and for /etc/fstab.

mount(8) runs it as ``sheepfs SOURCE DIRECTORY -o OPTIONS`` for the type ``fuse.sheepfs``; the source is the sheep.
The plugin behind ``dog mount`` does the work.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from sheepdog import plugins
from sheepdog.client.connection import format_address
from sheepdog.errors import SheepdogError
from sheepdog_cli.closed_pipe import quiet_on_closed_pipe
from sheepdog_cli.dog.contact import Address, contacted, parse_address, parse_port
from sheepdog_cli.dog.declarations import CERTIFICATE
from sheepdog_cli.dog.session import Quit, complain
from sheepdog_cli.getopt import POSITIONAL, GetoptError, Option, getopt

TRY = "Try 'sheepfs --help' for help."
USAGE = "Usage: sheepfs [OPTION]... [HOST:PORT] MOUNTPOINT"

OPTIONS = (
    Option("a", "address", "address", "address of the sheep (default 127.0.0.1)"),
    Option("p", "port", "port", "TCP port of the sheep (default 7000)"),
    Option("f", "foreground", "", "stay in the foreground, with messages on stderr"),
    Option("d", "debug", "", "print FUSE requests; implies --foreground"),
    Option("k", "pagecache", "", "let the kernel cache volume data"),
    Option("", "objectcache", "", "accepted for compatibility; has no effect"),
    Option("o", "options", "option,...", "mount(8) options, such as allow_other or uid=USER"),
    CERTIFICATE,
    Option("h", "help", "", "show this help"),
)


@quiet_on_closed_pipe()
def main() -> None:
    """The console script."""
    sys.exit(run(sys.argv))


def run(argv: Sequence[str]) -> int:
    """Returns the exit code."""
    address: Address | None = None
    port: int | None = None
    chosen: dict[str, str] = {}
    given: list[str] = []
    places: list[str] = []
    try:
        for option, text in getopt(os.path.basename(argv[0]), argv[1:], OPTIONS):
            if option is POSITIONAL:
                places.append(text)
            elif option.name == "help":
                sys.stdout.write(_help())
                return 0
            elif option.name == "options":
                given.append(text)
            elif option.name == "address":
                address = parse_address(text)
            elif option.name == "port":
                port = parse_port(text)
            else:
                chosen[option.name] = text
        if len(places) == 2:
            address = parse_address(places.pop(0))
        if len(places) != 1:
            complain("A mount point is required" if not places else f"Unexpected argument {places[-1]}")
            complain(TRY)
            return 1
        given += [name for name in ("pagecache", "debug") if name in chosen]
        sheep = format_address(*contacted(address, port))
        foreground = "foreground" in chosen or "debug" in chosen
        mount = plugins.load_command("mount").mount
        mount(places[0], sheep, ",".join(given), foreground=foreground, certificate=chosen.get("certificate"))
    except GetoptError as error:
        complain(str(error))
        complain(TRY)
        return 1
    except Quit:
        return 1
    except SheepdogError as error:
        if str(error):
            complain(f"sheepfs: {error}")
        return 1
    return 0


def _help() -> str:
    lines = [USAGE, "Shows the volumes of a cluster as files.", "", "Options:"]
    for option in OPTIONS:
        names = f"-{option.letter}, --{option.name}" if option.letter else f"    --{option.name}"
        lines.append(f"  {names:<20}{option.help}")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main()
