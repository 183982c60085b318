"""What differs between the sheep of one command (``sheep --processes``): each has a PATH and a port of its own.

All are ordinary members of the cluster, in one failure zone, which the address of their host determines. Guests connect
to one address: the front ends share a port, and the kernel distributes the connections among them. NBD then moves
each connection to the node of its volume.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import replace

from sheepdog.daemon.config import FrontEndConfig, SheepConfig
from sheepdog.toolkit.options import names_socket, split_options

PORT_MAX = 0xFFFF
LOG_NAME = "sheep.{}.log"  # where the logs of all have one directory

_LAST_PORT = re.compile(r"\d+$")
_RAFT_ADDRESS = re.compile(r",\s*(?:self|listen)\s*=[^,]*", re.IGNORECASE)
_NVME_PORT = re.compile(r"((?:advertise=)?(?:[^:=]*|\[.*\]):)?([1-9]\d*)")


def siblings(config: SheepConfig) -> list[SheepConfig]:
    """The configuration of each sheep. Only the first gets what cannot be shared, such as the web page.

    :raises ValueError: the ports would exceed the highest port number.
    """
    last = config.port + len(config.others)
    if last > PORT_MAX:
        raise ValueError(
            f"{len(config.others) + 1} sheep need the ports {config.port} to {last}, but the highest port is {PORT_MAX}"
        )
    common = replace(config, others=(), pid_file=None, shares_ports=True)
    places = [(config.base, *config.disks), *(path.split(",") for path in config.others)]
    made = []
    for number, (base, *disks) in enumerate(places):
        one = replace(common, base=os.path.abspath(base), disks=tuple(map(os.path.abspath, disks)))
        made.append(_sibling(one, number))
    return made


def _sibling(config: SheepConfig, number: int) -> SheepConfig:
    port = config.port + number
    log, journal, io_address, cluster = config.log, config.journal, config.io_address, config.cluster
    if log.path is not None:
        log = replace(log, path=f"{log.path.rpartition('/')[0]}/{LOG_NAME.format(port)}")
    if journal is not None and journal.directory is not None:
        journal = replace(journal, directory=f"{journal.directory}/{port}")
    if io_address is not None:
        io_address = replace(io_address, port=io_address.port + number)
    if number and cluster.startswith("raft:"):  # only the first has the host's Raft port, and can be its voter
        cluster = f"{_RAFT_ADDRESS.sub('', cluster)},self=none"
    return replace(
        config, port=port, log=log, journal=journal, io_address=io_address, cluster=cluster,
        nbd_socket="" if number else config.nbd_socket,
        front_ends=tuple(_front_ends(config.front_ends, number)),
    )  # fmt: skip


def _front_ends(front_ends: tuple[FrontEndConfig, ...], number: int) -> Iterator[FrontEndConfig]:
    for front_end in front_ends:
        if front_end.name == "metrics":  # each sheep has its own metrics port
            options = ",".join(_words(front_end.options))
            yield replace(front_end, options=_LAST_PORT.sub(lambda port: str(int(port[0]) + number), options))
        elif front_end.name == "nvme":  # all connections of a controller must reach the same sheep
            words = _words(front_end.options)
            yield replace(front_end, options=",".join(_next_nvme_port(word, number) for word in words))
        elif not number or not _is_only_for_the_first(front_end):
            yield front_end


def _is_only_for_the_first(front_end: FrontEndConfig) -> bool:
    """Only the first listens on NBD's Unix socket too, but it passes connections to the others."""
    return front_end.name in ("web", "rest") or (front_end.name != "nbd" and names_socket(front_end.options))


def _words(options: str) -> list[str]:
    return [part.text if part.value is None else f"{part.key}={part.value}" for part in split_options(options)]


def _next_nvme_port(word: str, number: int) -> str:
    """A part of the options of ``--nvme``, with the port of the sibling if it has a port."""
    match = _NVME_PORT.fullmatch(word)
    return word if match is None else f"{match[1] or ''}{int(match[2]) + number}"
