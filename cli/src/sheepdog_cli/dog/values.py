"""Parsers for the option values of volume commands. A bad value ends the command with the original's message."""

from __future__ import annotations

import re
from collections.abc import Callable

from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model.disk_classes import class_name
from sheepdog.model.policy import CopyPolicy
from sheepdog_cli.dog.session import EXIT_USAGE, complain, fail, name_bytes, reporting

U32_MAX = (1 << 32) - 1
U64_MAX = (1 << 64) - 1


class Selector:
    """Selects a snapshot by id (``tag`` is empty) or by tag (``snap_id`` is 0). It is false if it selects none.

    ``digits`` is the id as it was typed: where no snapshot has that id, it may be the tag of one.
    """

    __slots__ = ("digits", "snap_id", "tag")

    def __init__(self, snap_id: int = 0, tag: bytes = b"", digits: bytes = b"") -> None:
        self.snap_id = snap_id
        self.tag = tag
        self.digits = digits

    def __bool__(self) -> bool:
        return bool(self.snap_id or self.tag)


NO_SELECTOR = Selector()


def parse_copies(text: str) -> CopyPolicy:
    try:
        return CopyPolicy.parse(text)
    except ConfigError:
        complain(f"Invalid parameter {text}")
        complain("To create replicated vdi, set -c x")
        complain("  x(1 to 31)   - number of replicated copies")
        complain("To create erasure coded vdi, set -c x:y")
        complain("  x(2,4,8,16)  - number of data strips")
        fail("  y(1 to 15)   - number of parity strips")


def parse_class(text: str) -> str:
    """The name of a disk class; empty for ``any``."""
    with reporting(InvalidParameters, code=EXIT_USAGE):
        return class_name(text)


def parse_snapshot(text: str) -> Selector:
    if text.isascii() and text.isdigit():
        number = int(text) if len(text) < 20 else U64_MAX
        if number == 0:
            fail("The snapshot id must be larger than zero")
        return Selector(snap_id=min(number, U32_MAX), digits=name_bytes(text))
    return Selector(tag=name_bytes(text))


def parse_shift(text: str) -> int:
    leading = re.match(r"\s*[-+]?\d+", text, re.ASCII)
    shift = int(leading.group()) if leading else 0
    if shift > 31:
        fail("Object Size is limited to 2^31. Please set shift bit lower than 31")
    if shift < 20:
        fail("Object Size is larger than 2^20. Please set shift bit larger than 20")
    return shift


def parse_index(text: str) -> int:
    if re.fullmatch(r"\d+", text, re.ASCII):
        return int(text)
    if re.fullmatch(r"0[xX][0-9a-fA-F]+", text):
        return int(text, 16)
    fail("The index must be a decimal integer or a hexadecimal integer started with 0x")


def parse_oid(text: str) -> int | None:
    """A 64-bit number in hex, with or without ``0x``; ``None`` if the text is invalid."""
    if not re.fullmatch(r"(0[xX])?[0-9a-fA-F]+", text):
        return None
    oid = int(text, 16)
    return oid if oid <= U64_MAX else None


def parse_oid_option(text: str) -> int:
    oid = parse_oid(text)
    if oid is None:
        fail("object id must be a hex integer")
    return oid


def count_parser(what: str) -> Callable[[str], int]:
    """Returns the parser of a count. It is a named function, because some versions of Typer read its name."""

    def count(text: str) -> int:
        if not re.fullmatch(r"[-+]?\d+", text, re.ASCII):
            fail(f"The {what} is invalid: {text}")
        number = int(text)
        if number < 0 or (number == 0 and not what.startswith("interval")):
            # The missing blank is part of the interface.
            fail(f"The {what} must bepositive integer")
        return number

    return count
