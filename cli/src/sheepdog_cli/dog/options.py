"""Options that commands of several subjects share, as annotations for their parameters."""

from __future__ import annotations

from typing import Annotated

from typer import Option

from sheepdog_cli.dog.contact import Address, parse_address, parse_port

_RAW_HELP = "raw output: no headings, sizes in bytes,\n" + " " * 26 + "words separated by single blanks"

Raw = Annotated[bool, Option("-r", "--raw", help=_RAW_HELP)]
Verbose = Annotated[bool, Option("-v", "--verbose", help="print more detail")]
Json = Annotated[bool, Option("--json", help="print one JSON document")]
Force = Annotated[bool, Option("-f", "--force", help="do not prompt for confirmation")]
AllNodes = Annotated[bool, Option("-A", "--all", help="apply to all nodes, not only the contacted one")]


def common_options(
    address: Annotated[
        Address | None, Option("-a", "--address", parser=parse_address, help="address of the sheep")
    ] = None,
    port: Annotated[int | None, Option("-p", "--port", parser=parse_port, help="TCP port of the sheep")] = None,
    raw: Raw = False,
    verbose: Verbose = False,
    timed: Annotated[bool, Option("-T", "--time", help="print the elapsed time at the end")] = False,
    usage: Annotated[bool, Option("-h", "--help", help="show this help")] = False,
    as_json: Json = False,
    certificate: Annotated[
        str | None, Option("--certificate", metavar="file", help="connect with TLS and present this certificate")
    ] = None,
) -> None:
    """Declares the options that mean the same in every command. dog itself acts on all but the output formats."""
