"""Sends management commands (``order`` in names), which a sheep executes by itself.

See docs/reference/wire-protocol.md#extensions. An original sheep has no management commands.
The caller must then use the classic protocol's requests.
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
    """The sheep has refused a management command that it knows. The message is its reason.

    If the reason is a failed write, ``__cause__`` is an ``ObjectWriteError``.
    """


def order(
    call: Call, do: str, *, room: int = ANSWER_BYTES_MAX, **fields: Any
) -> dict[str, Any] | None:  # Any: what CBOR carries
    """Sends a management command and returns the answer, or ``None`` if the sheep does not know it and did nothing.

    :param do: the name of the command. ``sheepdog.wire.commands`` declares the names and their fields.
    :param room: the maximum size of the answer in bytes.
    :raises OrderRefused: with the result code that the protocol has for the reason.
    :raises RequestError: the sheep accepts no requests at present.
    :raises ProtocolError: the answer is malformed.
    """
    import cbor2

    check_texts(fields)
    # An answer cannot be longer than its request, so the request is padded.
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
        refusal.unwritten, refusal.absent = int(answer.get("unwritten", 0)), str(answer.get("absent", ""))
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
    """Deletes the volume or snapshot. Its space is freed in the background.

    Returns its vid, or ``None`` as ``order`` does.

    :param force: proceed even if a client has it open.
    :param batch: the map entries that are cleared in one step; 0 for the default.
    :param pause_s: the pause between two such steps.
    :param vid: delete it only if it has this vid; otherwise the command is refused with AGAIN.
    :raises RequestError: as ``order``; nothing has changed.
    """
    pause = round(1000 * pause_s)
    answer = send(call, commands.Delete(name=name, id=snap_id, tag=tag, force=force, batch=batch, pause=pause, vid=vid))
    return None if answer is None else int(answer["vid"])


def wait_freed(call: Call, vid: int) -> None:
    """Waits until all objects of the deleted volume are freed.

    :raises RequestError: the sheep cannot answer at present, or an operator has postponed the work.
    :raises TransportError: the sheep does not answer.
    """
    while (answer := send(call, commands.Wait(vid=vid)) or {}).get("left"):
        if "cancelled" in answer:
            raise RequestError(answer["cancelled"], result=Result.AGAIN)


def users(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> list[str]:
    """The clients that have the volume or snapshot open; none if the sheep has no management commands.

    :raises RequestError: as ``order``.
    """
    return vid_and_users(call, name, snap_id=snap_id, tag=tag)[1]


def vid_and_users(call: Call, name: bytes, *, snap_id: int = 0, tag: bytes = b"") -> tuple[int, list[str]]:
    """As ``users``, with the vid, even of a volume that is being filled. The vid is 0 if the sheep is too old."""
    answer = send(call, commands.Users(name=name, id=snap_id, tag=tag))
    return (0, []) if answer is None else (int(answer["vid"]), [str(user) for user in answer["users"]])


class SettingsUnknown(RequestError):
    """The sheep is one of the original, and keeps no settings."""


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
    """Applies the changes. That is atomic for up to ``CHANGE_BYTES_MAX`` of names and texts.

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
    """The precondition of a step for one name. ``None`` matches any value.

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
    """Changes the settings and executes the step if the volumes are as expected, with no other command in between.

    :param changes: up to ``CHANGE_BYTES_MAX``.
    :param step: ``then`` and its fields, as ``sheepdog.daemon.control.catalog.conditional_commands`` lists them.
    :raises Superseded: the volumes are not as expected.
    :raises SheepTooOld: the sheep does not know this command.
    :raises RequestError: as ``order``.
    """
    answer = order(call, "if", expect=[list(one) for one in expected], changes=[list(one) for one in changes], **step)
    if answer is None:
        raise SheepTooOld
    if "differ" in answer:
        raise Superseded(answer["differ"])
    return answer


def change_each(call: Call, wanted: Mapping[Expected, Sequence[Change]]) -> list[bytes]:
    """Applies the changes of each volume that is as expected. Returns the names of the others.

    :raises SheepTooOld: the sheep does not know this command.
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
    """As ``change_settings``, for names that must have a volume: otherwise a later volume would inherit them.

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
