"""The actions of the page, each with its form and the function that performs it.

Errors are worded like those of the corresponding dog commands.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from sheepdog.api import InvalidParameters, Orders, RequestError, VolumeInfo, format_size, volume_bytes
from sheepdog_frontend_web.http import number, quoted, unquoted
from sheepdog_frontend_web.names import shown, typed_as
from sheepdog_frontend_web.works import Outcome

type Form = Mapping[str, str]


def page_of(name: str) -> str:
    """The address of the page of a volume."""
    return f"/volume?name={quoted(name)}"


@dataclass(frozen=True, slots=True)
class Target:
    """The volume or snapshot that a form applies to, with the ids that it had when the form was loaded."""

    name: str
    snapshot: int | None = None
    vid: int = 0

    @classmethod
    def of(cls, fields: Form) -> Target:
        """:raises InvalidParameters: a number is invalid."""
        snapshot, vid = fields.get("snapshot", ""), fields.get("vid", "")
        try:
            return cls(unquoted(fields.get("volume", "")), int(snapshot) if snapshot else None, int(vid or "0", 16))
        except ValueError:
            raise InvalidParameters("the form is invalid") from None


async def _create(orders: Orders, form: Form) -> Outcome:
    name = form.get("name", "").strip()
    made = await orders.create(name, volume_bytes(form.get("size", "")), copies=form.get("copies", "").strip())
    return Outcome(f"{shown(name)} was created, with {format_size(made.size_bytes)}.", page_of(name))


async def _snapshot(orders: Orders, form: Form) -> Outcome:
    target, tag = Target.of(form), form.get("tag", "").strip()
    if not tag:
        raise InvalidParameters("a snapshot needs a name")
    made = await orders.snapshot(target.name, tag)
    return Outcome(f"Snapshot {shown(made.tag)} was taken.", page_of(target.name))


async def _clone(orders: Orders, form: Form) -> Outcome:
    target, name = Target.of(form), form.get("name", "").strip()
    await orders.clone(target.name, target.snapshot or 0, name)
    return Outcome(f"{shown(name)} was created from a snapshot of {shown(target.name)}.", page_of(name))


async def _resize(orders: Orders, form: Form) -> Outcome:
    target, text = Target.of(form), form.get("size", "").strip()
    size = volume_bytes(text)
    if text.startswith("+"):
        size += number(form.get("seen", ""))  # so a second click does not grow it again
    made = await orders.resize(target.name, size)
    return Outcome(f"{shown(target.name)} was resized to {format_size(made.size_bytes)}.", page_of(target.name))


async def _roll_back(orders: Orders, form: Form) -> Outcome:
    target = _confirmed(form)
    await orders.roll_back(target.name, target.snapshot or 0, vid=target.vid, force="force" in form)
    return Outcome(f"{shown(target.name)} was rolled back to the snapshot.", page_of(target.name))


async def _delete(orders: Orders, form: Form) -> Outcome:
    target = _confirmed(form)
    await orders.delete(target.name, target.snapshot, vid=target.vid, force="force" in form)
    if target.snapshot is None:
        return Outcome(f"{shown(target.name)} was deleted. Unless it is in the trash, its space is being freed.")
    return Outcome(f"A snapshot of {shown(target.name)} was deleted.", page_of(target.name))


async def _cancel(orders: Orders, form: Form) -> Outcome:
    await orders.cancel_job(form.get("job", ""))
    return Outcome("The job was cancelled.")


def _confirmed(form: Form) -> Target:
    target = Target.of(form)
    if not typed_as(form.get("confirm", ""), target.name):
        raise RequestError(f"type its name, {shown(target.name)}, to confirm. Nothing was changed")
    return target


@dataclass(frozen=True, slots=True)
class Action:
    """One action of the page.

    :param title: of the form.
    :param failure: the beginning of its error message, as in dog.
    :param doing: the text that is shown while it runs.
    :param snapshot: whether it applies to a snapshot; ``None`` if it applies to volumes and snapshots.
    """

    path: str
    title: str
    button: str
    failure: str
    doing: str
    carry_out: Callable[[Orders, Form], Awaitable[Outcome]]
    snapshot: bool | None = False
    grave: bool = False


ACTIONS: Final = {
    action.path: action
    for action in (
        Action("create", "New volume", "Create", "Failed to create VDI {new}", "Creating {new}", _create),
        Action(
            "snapshot", "Snapshot of {name}", "Take snapshot", "Failed to create snapshot for {name}",
            "Taking a snapshot of {name}", _snapshot,
        ),
        Action(
            "clone", "New volume from {name}", "Create", "Failed to create VDI {new}", "Creating {new}", _clone, True
        ),
        Action("resize", "Resize {name}", "Resize", "Failed to resize {name}", "Resizing {name}", _resize),
        Action(
            "rollback", "Roll {name} back", "Roll back", "Failed to roll {name} back", "Rolling {name} back",
            _roll_back, True, True,
        ),
        Action("delete", "Delete {name}", "Delete", "Failed to delete {name}", "Deleting {name}", _delete, None, True),
        Action("cancel", "Cancel a job", "Cancel the job", "Failed to cancel the job", "Cancelling the job", _cancel),
    )
}  # fmt: skip


def words(text: str, name: str, new: str = "", snapshot: VolumeInfo | None = None) -> str:
    """A text of an action with the names in it.

    :param snapshot: is named, too, where the action is about one.
    """
    which = shown(name)
    if snapshot is not None:
        which = f"snapshot {shown(snapshot.tag) or snapshot.snap_id} of {which}"
    before, place, after = text.partition("{name}") if "{name}" in text else text.partition("{new}")
    return before + {"{name}": which, "{new}": shown(new.strip()), "": ""}[place] + after
