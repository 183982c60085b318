"""Orders: what is wanted of a volume, said to a sheep that does it by itself
(docs/reference/wire-protocol.md#extensions).

A sheep of the original, or of release 0.1.0, knows no orders. Then the protocol's own requests have to do.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sheepdog.client.admin import Call, refused
from sheepdog.client.volume import unwritten
from sheepdog.contracts.command_fields import Command
from sheepdog.errors import ProtocolError, RequestError, VdiNotFound
from sheepdog.management.errors import OLDER as OLDER
from sheepdog.management.errors import SheepTooOld as SheepTooOld
from sheepdog.model.settings import ANY_VOLUME, Change, batches, batches_by, change_bytes
from sheepdog.model.texts import check_texts
from sheepdog.wire import commands, extensions
from sheepdog.wire.results import Result

# Released names of what ``sheepdog.wire`` declares.
OP_VOLUME_ORDER = extensions.VOLUME_ORDER
RESULT_SUCCESS = Result.SUCCESS
RESULT_INVALID_PARMS = Result.INVALID_PARMS

ANSWER_BYTES_MAX = 4096
SETTINGS_BYTES_MAX = 80 * 1024  # of one answer


class OrderRefused(RequestError):
    """The sheep has understood and will not do it; the message is its reason.

    Its cause is an ``ObjectWriteError`` if that was it.
    """


def order(
    call: Call, do: str, *, room: int = ANSWER_BYTES_MAX, **fields: Any
) -> dict[str, Any] | None:  # Any: what CBOR carries
    """The answer of the sheep, ``None`` if it knows no such order: then nothing was done.

    :param do: what, with its fields, as ``sheepdog.wire.commands`` declares them.
    :param room: bytes that the answer may have.
    :raises OrderRefused: with the result code that the protocol has for the reason.
    :raises RequestError: the sheep takes no requests at present.
    :raises ProtocolError: the answer is malformed.
    """
    import cbor2

    check_texts(fields)
    # An answer can be as long as the request, so this brings the room along.
    response = call(extensions.VOLUME_ORDER, body=cbor2.dumps({"do": do, **fields, "room": bytes(room)}))
    if response.result == Result.INVALID_PARMS:
        return None
    if response.result != Result.SUCCESS:
        raise refused(response)
    try:
        answer = cbor2.loads(response.body)
    except (cbor2.CBORDecodeError, ValueError) as error:
        raise ProtocolError(f"the response to a management command is not CBOR: {error}") from None
    if not isinstance(answer, dict):
        raise ProtocolError("the response to a management command is not a map")
    if "result" in answer:
        refusal = OrderRefused(str(answer.get("why", "")), result=int(answer["result"]))
        refusal.unwritten = int(answer.get("unwritten", 0))
        raise refusal from (unwritten(refusal.unwritten, refusal.result) if refusal.unwritten else None)
    return answer


def send(call: Call, command: Command) -> dict[str, Any] | None:  # Any: as of ``order``
    """As ``order``, for a command of ``sheepdog.wire.commands`` or of a module."""
    return order(call, command.do, **command.pack())


def demand(call: Call, command: Command) -> dict[str, Any]:  # Any: as of ``order``
    """As ``send``, but raises ``SheepTooOld`` if the sheep does not know the command."""
    answer = send(call, command)
    if answer is None:
        raise SheepTooOld
    return answer


def delete(
    call: Call,
    name: bytes,
    *,
    snap_id: int = 0,
    tag: bytes = b"",
    force: bool = False,
    batch: int = 0,
    pause_s: float = 0,
    vid: int = 0,
) -> int | None:
    """The volume or snapshot does not exist any more; what it held is being freed.

    Returns its vid, ``None`` as ``order`` does.

    :param force: also if somebody has it open.
    :param batch: map entries cleared at once, 0 for as many as is usual.
    :param pause_s: between two such steps.
    :param vid: only if it has this number; else the order is refused with AGAIN.
    :raises RequestError: as ``order``; nothing has changed.
    """
    pause = round(1000 * pause_s)
    answer = send(call, commands.Delete(name=name, id=snap_id, tag=tag, force=force, batch=batch, pause=pause, vid=vid))
    return None if answer is None else int(answer["vid"])


def wait_freed(call: Call, vid: int) -> None:
    """The deleted volume holds nothing any more.

    :raises RequestError: the sheep cannot tell at present, or an operator has postponed the work.
    :raises TransportError: as before.
    """
    while (answer := send(call, commands.Wait(vid=vid)) or {}).get("left"):
        if "cancelled" in answer:
            raise RequestError(answer["cancelled"], result=Result.AGAIN)


def users(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> list[str]:
    """Who has the volume or snapshot open; nobody, as far as a sheep without orders can tell.

    :raises RequestError: as ``order``.
    """
    return vid_and_users(call, name, snap_id=snap_id, tag=tag)[1]


def vid_and_users(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> tuple[int, list[str]]:
    """As ``users``, with the number of the volume, which may be one that is being filled; 0 if nobody can tell."""
    answer = send(call, commands.Users(name=name, id=snap_id, tag=tag))
    return (0, []) if answer is None else (int(answer["vid"]), [str(user) for user in answer["users"]])


class SettingsUnknown(RequestError):
    """The sheep is of an older release, or one of the original, and keeps no settings."""


def settings(call: Call, subject: str, name: bytes | None = None) -> dict[bytes, tuple[int, str]]:
    """Version and text of all settings of the subject, by name; none where the sheep knows no settings.

    :param name: only the setting of this name.
    :raises RequestError: as ``order``.
    """
    found: dict[bytes, tuple[int, str]] = {}
    after = None
    while True:
        answer = send(call, commands.Settings(subject=subject, name=name, after=after))
        if answer is None:
            return found
        found.update({key: (version, text) for key, version, text in answer["settings"] if name in (None, key)})
        if not answer["more"]:
            return found
        after = answer["settings"][-1][0]


def change_settings(call: Call, changes: Iterable[Change]) -> None:
    """All of this is set. Up to ``CHANGE_BYTES_MAX`` of names and texts it is done in one step, or nothing is.

    :raises SettingsUnknown: nothing was done.
    :raises OrderRefused: AGAIN if one has another version by now.
    :raises RequestError: as ``order``.
    """
    for batch in batches(changes):
        if send(call, commands.Set(changes=[list(change) for change in batch])) is None:
            why = "the sheep is older than this program and keeps no settings"
            raise SettingsUnknown(why, result=Result.INVALID_PARMS)


# ---- compare-and-swap


class Expected(NamedTuple):
    """What must be true of a name for a step to be done. ``None`` stands for whatever there is.

    :param vid: of its working volume; 0 if there must be none, ``ANY_VOLUME`` if there must be one.
    :param note: the text of its setting ``INCOMPLETE``; empty if there must be none.
    """

    name: bytes
    vid: int | None = None
    note: str | None = None


class Superseded(RequestError):
    """The volumes in ``names`` are not as expected any more, so nothing was done."""

    def __init__(self, names: Sequence[bytes]) -> None:
        shown = ", ".join(name.decode(errors="replace") for name in names)
        text = f"another command has renamed, deleted, promoted or taken over {shown} meanwhile"
        super().__init__(text, result=Result.AGAIN)
        self.names = list(names)


def conditional(
    call: Call, expected: Sequence[Expected], changes: Sequence[Change] = (), **step: Any
) -> dict[str, Any]:  # Any: as of ``order``
    """If the volumes are as expected, the settings are changed and the step is done, with no other order in between.

    :param changes: up to ``CHANGE_BYTES_MAX``.
    :param step: ``then`` and its fields, as ``sheepdog.daemon.catalog.conditional_commands`` lists them.
    :raises Superseded: they are not.
    :raises SheepTooOld: the sheep knows no such order.
    :raises RequestError: as ``order``.
    """
    answer = order(call, "if", expect=[list(one) for one in expected], changes=[list(one) for one in changes], **step)
    if answer is None:
        raise SheepTooOld
    if "differ" in answer:
        raise Superseded(answer["differ"])
    return answer


def change_each(call: Call, wanted: Mapping[Expected, Sequence[Change]]) -> list[bytes]:
    """The changes are made for each volume that is as expected. Returns the names of the others.

    :raises SheepTooOld: the sheep knows no such order.
    :raises RequestError: as ``order``.
    """
    differ: list[bytes] = []
    for batch in batches_by(wanted, lambda one: sum(map(change_bytes, wanted[one]))):
        while batch:
            try:
                conditional(call, batch, [change for one in batch for change in wanted[one]])
                break
            except Superseded as error:
                differ += error.names
                batch[:] = [one for one in batch if one.name not in error.names]
    return differ


def change_volume_settings(call: Call, changes: Sequence[Change]) -> None:
    """As ``change_settings``, for names that must have a volume: a later one with the name would inherit the setting.

    :raises VdiNotFound: some were renamed or deleted meanwhile; the others have their settings.
    """
    wanted: dict[Expected, list[Change]] = {}
    for change in changes:
        wanted.setdefault(Expected(change.name, ANY_VOLUME), []).append(change)
    try:
        gone = change_each(call, wanted)
    except SheepTooOld:
        change_settings(call, changes)
        return
    if gone:
        raise VdiNotFound(f"{b', '.join(gone).decode(errors='replace')} was renamed or deleted meanwhile")
