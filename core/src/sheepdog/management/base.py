"""Sends management commands, and finds the volume or snapshot that a caller means.

Commands name a volume by its name, which another operator may change or reuse at any time. So an operation first looks
the volume up, and then sends its command with the vid that it saw. The sheep refuses the command if the name has
another vid by then. The operation looks the volume up again by its stable id, and repeats. This also makes a command
harmless that a failed sheep carries out late.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeVar

from sheepdog.contracts.command_fields import Command
from sheepdog.contracts.commands import CommandChannel
from sheepdog.errors import InvalidParameters, ProtocolError, SheepdogError, TagNotFound, TransportError, VdiNotFound
from sheepdog.management.errors import Changed, NotPermitted, SheepTooOld, typed
from sheepdog.management.records import ById, Fields, Page, SnapshotRef, VolumeRef
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import IDENTITY
from sheepdog.model.texts import check_texts
from sheepdog.model.tokens import digest_of
from sheepdog.toolkit.volume_info import encode_name
from sheepdog.wire import commands

T = TypeVar("T")

PAGE_ITEMS = 100
PAGE_ITEMS_MAX = 1000
ATTEMPTS_MAX = 100  # of an operation whose volume other operators keep changing


class Target(NamedTuple):
    """A volume or snapshot as it was found. ``number`` is 0 for a volume."""

    name: bytes
    vid: int
    id: str = ""
    number: int = 0
    tag: bytes = b""


class Operations:
    """The base of all groups of operations."""

    def __init__(self, channel: CommandChannel, scope: Scope | None = None, *, token: str = "") -> None:
        """
        :param scope: what the caller may see and change; by default the whole cluster.
        :param token: the caller's token, which has that scope. The node checks it again when a change takes effect.
        """
        self._token = [token.split("_")[1], digest_of(token)] if token else None
        self._channel = channel
        self._scope = scope or Scope()

    async def _order(self, command: Command) -> Fields:
        """Returns the answer to a command that concerns the whole cluster."""
        self._check_unrestricted()
        return await self._scoped_order(command)

    def _check_unrestricted(self) -> None:
        if self._scope.restricted:
            raise NotPermitted("this concerns the whole cluster, and the caller is restricted to some volumes")

    async def _scoped_order(self, command: Command) -> Fields:
        """Returns the answer to a command that the sheep limits to the scope, or that is about a ``Target``."""
        command.scope, command.bearer = self._scope.pack() if self._scope.restricted else None, self._token
        check_texts(fields := command.pack())
        try:
            answer = await self._channel.send(command.do, fields)
        except (TransportError, ProtocolError):
            raise
        except SheepdogError as refusal:
            raise typed(refusal) from refusal.__cause__
        if answer is None:
            raise SheepTooOld
        return answer

    # ---- finding

    async def _volume_row(self, volume: VolumeRef) -> Fields:
        if isinstance(volume, str):
            return await self._scoped_order(commands.Describe(name=volume_name(volume)))
        return await self._scoped_order(commands.Describe(identity=checked_id(volume.id)))

    async def _snapshot_row(self, snapshot: SnapshotRef) -> Fields:
        if not (len(snapshot) == 2 if isinstance(snapshot, tuple) else hasattr(snapshot, "id")):
            raise InvalidParameters(
                f'{snapshot!r:.60} names no snapshot; give ("volume", "tag"), a record, or ById(id)'
            )
        which = _by_selector(*snapshot) if isinstance(snapshot, tuple) else {"snapshot": checked_id(snapshot.id)}
        return await self._scoped_order(commands.Describe(**which))

    async def _find_volume(self, volume: VolumeRef) -> Target:
        row = await self._volume_row(volume)
        return Target(row["name"], row["vid"], row["settings"][IDENTITY])

    async def _find_snapshot(self, snapshot: SnapshotRef) -> Target:
        row = await self._snapshot_row(snapshot)
        return Target(row["name"], row["vid"], row["identity"], row["number"])

    async def _with_volume(self, volume: VolumeRef, act: Callable[[Target], Awaitable[T]]) -> T:
        """Returns ``act(target)``, which is repeated while the volume gets other names or vids."""
        return await _following(await self._find_volume(volume), self._find_volume, act)

    async def _volume_order(self, volume: VolumeRef, command: commands.OfVolume) -> Fields:
        """Returns the answer to a command about a volume, with the ``name`` that the volume had then."""

        async def send(target: Target) -> Fields:
            command.name, command.vid = target.name, target.vid
            return await self._scoped_order(command) | {"name": target.name}

        return await self._with_volume(volume, send)

    async def _with_snapshot(self, snapshot: SnapshotRef, act: Callable[[Target], Awaitable[T]]) -> T:
        """As ``_with_volume``."""
        return await _following(await self._find_snapshot(snapshot), self._find_snapshot, act)

    # ---- lists and settings

    async def _page(self, record: Callable[[Fields], T], after: str | None, limit: int, **which: Any) -> Page[T]:
        if not 1 <= limit <= PAGE_ITEMS_MAX:
            raise InvalidParameters(f"a page has 1 to {PAGE_ITEMS_MAX} items, not {limit}")
        try:
            cursor = bytes.fromhex(after or "")
        except ValueError:
            raise InvalidParameters(f"{after!r:.40} is not the 'next' of a page") from None
        answer = await self._scoped_order(commands.List(after=cursor, limit=limit, **which))
        return Page([record(row) for row in answer["rows"]], answer["next"].hex() or None)

    async def _settings(self, subject: str, name: bytes | None = None) -> dict[bytes, tuple[int, str]]:
        """Returns the version and text of all settings of the subject, or of the one with that name.

        A restricted scope gets only its own.
        """
        found: dict[bytes, tuple[int, str]] = {}
        command = commands.Settings(subject=subject, name=name)
        while True:
            answer = await self._scoped_order(command)
            found.update({key: (version, text) for key, version, text in answer["settings"] if name in (None, key)})
            if not answer["more"]:
                return found
            command.after = answer["settings"][-1][0]


async def _following(
    target: Target, find: Callable[[ById], Awaitable[Target]], act: Callable[[Target], Awaitable[T]]
) -> T:
    for _ in range(ATTEMPTS_MAX):
        try:
            return await act(target)
        except (Changed, VdiNotFound, TagNotFound):
            if not target.id or (now := await find(ById(target.id))) == target:
                raise
            target = now
    raise Changed("other operations keep changing it; try again")


async def all_pages(page: Callable[[str | None], Awaitable[Page[T]]]) -> list[T]:
    """Returns the items of ``page(after)`` from the first page to the last."""
    last = await page(None)
    items = last.items
    while last.next is not None:
        last = await page(last.next)
        items += last.items
    return items


def volume_name(text: str) -> bytes:
    """The stored form of a volume's name.

    :raises InvalidParameters: it is empty, too long, or contains a NUL.
    """
    name = encode_name(text)
    if not name:
        raise InvalidParameters("a volume needs a name")
    return name


def checked_id(text: str) -> str:
    """The stored form of a stable id.

    :raises InvalidParameters: the text cannot be one.
    """
    if not (text.isascii() and text.isalnum() and len(text) <= 64):
        raise InvalidParameters(f"{text!r:.80} is not an id")
    return text.lower()


def _by_selector(volume: str, selector: str | int) -> Fields:
    if isinstance(selector, str) and selector:
        return {"name": volume_name(volume), "tag": encode_name(selector), "id": 0}
    if isinstance(selector, int) and 0 < selector < 1 << 32:
        return {"name": volume_name(volume), "tag": b"", "id": selector}
    raise InvalidParameters(f"{selector!r:.40} names no snapshot; give a tag, or a number from 1")
