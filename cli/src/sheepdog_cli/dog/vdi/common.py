"""What several subcommands do alike."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from sheepdog.client import volume
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.wire import commands
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_MISSING,
    Quit,
    Session,
    complain,
    describe,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.sizes import COMMA_HINT, SUFFIX_HINT, doubt, parse_size

if TYPE_CHECKING:
    from sheepdog.model.inode import InodeHeader
    from sheepdog.model.policy import CopyPolicy


def volume_size(text: str) -> int:
    """Bytes.

    :raises Usage: no size; said on stderr.
    """
    size = parse_size(text)
    if size is None:
        misuse(f"Invalid size '{text}'", SUFFIX_HINT, advice=COMMA_HINT if "," in text else None)
    return size


def check_meant(text: str, size: int) -> None:
    """A volume can well have this size, typed as ``text``.

    :raises Usage: it is hardly meant; said on stderr, with what to type instead.
    """
    reason = doubt(text, size)
    if reason is not None:
        misuse(reason)


def open_failure(name: str, selector: Selector, text: str) -> str:
    """The line that says that a vdi could not be opened."""
    import os

    tag = os.fsdecode(selector.tag)
    return f"Failed to open VDI {name} (snapshot id: {selector.snap_id} snapshot tag: {tag}): {text}"


def open_inode(
    session: Session,
    name: str,
    selector: Selector = NO_SELECTOR,
    *,
    header_only: bool = False,
    direct: bool = True,
    then: str | None = None,
    code: int = EXIT_FAILURE,
) -> volume.Inode:
    """The inode of a vdi or snapshot.

    :param then: the command's own line, printed behind the reason when it fails.
    :raises Quit: it cannot be opened; said on stderr.
    """

    def opened(chosen: Selector) -> volume.Inode:
        return volume.open_vdi(
            session.call,
            name_bytes(name),
            snap_id=chosen.snap_id,
            tag=chosen.tag,
            header_only=header_only,
            direct=direct,
        )

    try:
        try:
            return opened(selector)
        except volume.OpenError as error:
            tagged = as_tag(session, name, selector, error)
            if tagged is None:
                raise
            return opened(tagged)
    except volume.OpenError as error:
        complain_object(error)
        complain(open_failure(name_text_cut(name), selector, describe(error.result)))
        if error.result == Result.VDI_LOCKED and not selector:
            _complain_incomplete(session, name)
    except TransportError:
        complain(open_failure(name_text_cut(name), selector, describe(Result.EIO)))
    if then is not None:
        complain(then)
    raise Quit(code)


def _complain_incomplete(session: Session, name: str) -> None:
    """If the vdi is being filled, that is said on stderr."""
    from sheepdog.client.orders import settings
    from sheepdog.errors import ProtocolError
    from sheepdog.model.settings import DETAILS, INCOMPLETE

    with suppress(RequestError, ProtocolError, TransportError):
        _, why = settings(session.call, INCOMPLETE).get(name_bytes(name), (0, ""))
        if why:
            complain(f"{name_text_cut(name)} {why.partition(DETAILS)[0]}")


def check_there(session: Session, names: Iterable[str]) -> None:
    """All these vdis exist.

    :raises Quit: one does not; said on stderr.
    """
    for shown in names:
        try:
            volume.find_vdi(session.call, name_bytes(shown))
        except RequestError as error:
            complain(open_failure(shown, NO_SELECTOR, describe(error.result)))
            raise Quit(EXIT_MISSING if error.result == Result.NO_VDI else EXIT_FAILURE) from None


def as_tag(session: Session, name: str, selector: Selector, error: SheepdogError) -> Selector | None:
    """The snapshot whose tag is the number that was typed, if ``error`` says that none has it as its id.

    dog makes no such tags, but ``qemu-img snapshot -c 20261218`` does.
    """
    if error.result != Result.NO_TAG or not selector.digits:
        return None
    try:
        volume.find_vdi(session.call, name_bytes(name), tag=selector.digits)
    except (RequestError, TransportError):
        return None
    return Selector(tag=selector.digits)


def name_text_cut(name: str) -> str:
    """A name as it is stored, as text."""
    import os

    return os.fsdecode(name_bytes(name))


def complain_object(error: BaseException) -> None:
    """If an object could not be read or written, that is said on stderr."""
    cause = error if isinstance(error, (volume.ObjectReadError, volume.ObjectWriteError)) else error.__cause__
    if isinstance(cause, (volume.ObjectReadError, volume.ObjectWriteError)):
        complain(str(cause))


@contextmanager
def failing_with(line: str | None, code: int = EXIT_FAILURE) -> Iterator[None]:
    """Refused and unanswered requests inside end the command: the reason on stderr, then ``line``."""
    try:
        yield
    except RequestError as error:
        complain_object(error)
        if line is None:
            raise Quit(code) from None
        fail(line, code)
    except TransportError:
        if line is None:
            raise Quit(code) from None
        fail(line, code)


def strips_of(redundancy: CopyPolicy | None) -> int:
    """The policy byte.

    :raises Usage: ``--redundancy`` stands beside copies, which need no plugin; said on stderr.
    """
    if redundancy is None or not redundancy.policy:
        misuse("--redundancy selects an erasure code plugin: also specify the shard counts, as in -c 4:2")
    return redundancy.policy


def choose_redundancy(session: Session, policy: int, name: str | None, failure: str) -> None:
    """The cluster knows which plugin makes the strips of new volumes: the one called ``name``, or the only one.

    :param failure: what did not come about if it cannot know, the begin of the line that says why.
    :raises Quit: it cannot.
    """
    from sheepdog.client.orders import send

    try:
        answer = send(session.call, commands.Coding(policy=policy, plugin=name or ""))
    except RequestError as error:
        fail(f"{failure}: {error}")
    except TransportError:
        fail(f"{failure}: {describe(Result.EIO)}")
    if answer is None and name:
        fail(f"{failure}: this sheep runs a release that cannot select a redundancy plugin")


def flag_of(header: InodeHeader) -> str:
    """``s`` snapshot, ``c`` working clone, blank otherwise."""
    if header.is_snapshot:
        return "s"
    return "c" if header.is_clone else " "
