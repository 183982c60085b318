"""Options that several cluster commands share, as annotations for their parameters."""

from __future__ import annotations

from typing import Annotated

from typer import Option

from sheepdog.model.policy import CopyPolicy
from sheepdog_cli.dog.values import parse_copies

DefaultCopies = Annotated[
    CopyPolicy | None,
    Option("-c", "--copies", parser=parse_copies, help="default redundancy: N replicas, or D:P data and parity shards"),
]
Watch = Annotated[bool, Option("-w", "--watch", help="keep running and print changes")]
AuthorityFile = Annotated[
    str | None,
    Option(
        "--authority",
        metavar="file",
        help="certificate authority file (default: the authority.pem that sheep init wrote)",
    ),
]
