"""Helpers that several volume commands share."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from sheepdog.client import volume
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model.inode import InodeHeader
from sheepdog.model.policy import CopyPolicy
from sheepdog.wire import commands
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_MISSING,
    Session,
    classic_words,
    complain,
    describe,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.sizes import COMMA_HINT, SUFFIX_HINT, doubt, parse_size


def volume_size(text: str) -> int:
    """Parses a size in bytes. Any other text is a usage error."""
    size = parse_size(text)
    if size is None:
        misuse(f"Invalid size '{text}'", SUFFIX_HINT, advice=COMMA_HINT if "," in text else None)
    return size


def check_meant(text: str, size: int) -> None:
    """Raises a usage error for a size that the user is unlikely to mean, and says what to type instead of ``text``."""
    reason = doubt(text, size)
    if reason is not None:
        misuse(reason)


def open_failure(name: str, selector: Selector, text: str) -> str:
    """The error message for a volume that could not be opened."""
    tag = os.fsdecode(selector.tag)
    return f"Failed to open VDI {name} (snapshot id: {selector.snap_id} snapshot tag: {tag}): {text}"


def open_inode(
    session: Session,
    name: str,
    selector: Selector = NO_SELECTOR,
    *,
    header_only: bool = False,
    then: str | None = None,
) -> volume.Inode:
    """The inode of a vdi or snapshot.

    :param then: the command's own line, printed after the reason when it fails.
    :raises Quit: it cannot be opened; the error was printed.
    """

    def opened(chosen: Selector) -> volume.Inode:
        return volume.open_vdi(
            session.call, name_bytes(name), snap_id=chosen.snap_id, tag=chosen.tag, header_only=header_only
        )

    try:
        try:
            return opened(selector)
        except volume.OpenError as error:
            tagged = as_tag(session, name, selector, error)
            if tagged is None:
                raise
            return opened(tagged)
    except (volume.OpenError, TransportError) as error:
        complain_object(error)
        complain(open_failure(name, selector, classic_words(error)))
        if error.result == Result.VDI_LOCKED and not selector:
            _complain_incomplete(session, name)
        fail(then)


def _complain_incomplete(session: Session, name: str) -> None:
    """Prints the reason on stderr if the volume is marked incomplete."""
    from sheepdog.model.settings import DETAILS, INCOMPLETE
    from sheepdog_cli.dog.management import settings

    with suppress(SheepdogError):
        _, why = settings(session.call, INCOMPLETE).get(name_bytes(name), (0, ""))
        if why:
            complain(f"{name} {why.partition(DETAILS)[0]}")


def check_there(session: Session, names: Iterable[str]) -> None:
    """Ends the command unless all these volumes exist."""
    for shown in names:
        try:
            volume.find_vdi(session.call, name_bytes(shown))
        except RequestError as error:
            code = EXIT_MISSING if error.result == Result.NO_VDI else EXIT_FAILURE
            fail(open_failure(shown, NO_SELECTOR, describe(error.result)), code)


def as_tag(session: Session, name: str, selector: Selector, error: SheepdogError) -> Selector | None:
    """The snapshot whose tag is the number that was typed, if ``error`` says that none has it as its id.

    dog makes no such tags, but ``qemu-img snapshot -c 20261218`` does.
    """
    if error.result != Result.NO_TAG or not selector.digits:
        return None
    try:
        volume.find_vdi(session.call, name_bytes(name), tag=selector.digits)
    except RequestError, TransportError:
        return None
    return Selector(tag=selector.digits)


def complain_object(error: BaseException) -> None:
    """Prints the error on stderr if an object could not be read or written."""
    cause = error if isinstance(error, (volume.ObjectReadError, volume.ObjectWriteError)) else error.__cause__
    if isinstance(cause, (volume.ObjectReadError, volume.ObjectWriteError)):
        complain(str(cause))


@contextmanager
def failing_with(line: str | None) -> Iterator[None]:
    """A refused or unanswered request in the block ends the command. The reason is printed, and then ``line``."""
    try:
        yield
    except (RequestError, TransportError) as error:
        complain_object(error)
        fail(line)


def create_like(session: Session, shown: str, like: InodeHeader, *, base_vid: int, snapshot: bool = False) -> int:
    """As ``volume.create_like``. Returns the new vid, or ends the command."""
    try:
        return volume.create_like(session.call, name_bytes(shown), like, base_vid=base_vid, snapshot=snapshot).vid
    except SheepdogError as error:
        fail(f"Failed to create VDI {shown}: {classic_words(error)}")


def shard_count(redundancy: CopyPolicy | None) -> int:
    """The policy byte for ``--redundancy``. Replicas need no plugin, so they are a usage error."""
    if redundancy is None or not redundancy.policy:
        misuse("--redundancy selects an erasure code plugin: also specify the shard counts, as in -c 4:2")
    return redundancy.policy


def choose_redundancy(session: Session, policy: int, name: str | None, failure: str) -> None:
    """Tells the cluster which plugin encodes the shards of new volumes: the one called ``name``, or the only one.

    :param failure: the start of the error message.
    :raises Quit: the plugin cannot be selected.
    """
    from sheepdog.client.management import Client, SheepTooOld

    try:
        Client(session.call).send_command(commands.Coding(policy=policy, plugin=name or ""))
    except SheepTooOld:
        if name:
            fail(f"{failure}: this sheep runs a release that cannot select a redundancy plugin")
    except SheepdogError as error:
        fail(f"{failure}: {describe(Result.EIO) if isinstance(error, TransportError) else error}")


def flag_of(header: InodeHeader) -> str:
    """``s`` snapshot, ``c`` working clone, blank otherwise."""
    if header.is_snapshot:
        return "s"
    return "c" if header.is_clone else " "
