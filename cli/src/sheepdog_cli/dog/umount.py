"""``dog umount``: the directory is an ordinary one again."""

from __future__ import annotations

from typing import Annotated

from typer import Option, Typer

from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import fail
from sheepdog_cli.mounts import KIND, mounted_at, real_place, unmount

app = Typer()


@app.command("umount", context_settings=classic("lh"))
def unmount_volumes(
    directory: str,
    lazy: Annotated[
        bool, Option("-l", "--lazy", help="detach now, and finish unmounting when no file is in use")
    ] = False,
) -> None:
    """Unmount the volumes."""
    place = real_place(directory)
    found = mounted_at(place)
    if found is None:
        fail(f"Nothing is mounted on {directory}")
    if found.kind != KIND:
        fail(f"{directory} is not a Sheepdog mount but {found.kind}; use umount(8)")
    reason = unmount(place, lazy=lazy)
    if reason:
        busy = (
            "; 'fuser -vm' lists the processes that use it, and 'dog umount --lazy' does not wait for them"
            if "busy" in reason
            else ""
        )
        fail(f"Failed to unmount: {reason}{busy}")
