"""``dog umount``: the directory is an ordinary one again."""

from __future__ import annotations

from sheepdog_cli.dog.session import Session, fail
from sheepdog_cli.mounts import KIND, mounted_at, real_place, unmount


def run(session: Session) -> None:
    directory = session.arguments[0]
    place = real_place(directory)
    found = mounted_at(place)
    if found is None:
        fail(f"Nothing is mounted on {directory}")
    if found.kind != KIND:
        fail(f"{directory} is not a Sheepdog mount but {found.kind}; use umount(8)")
    reason = unmount(place, lazy="lazy" in session.options)
    if reason:
        busy = (
            "; 'fuser -vm' lists the processes that use it, and 'dog umount --lazy' does not wait for them"
            if "busy" in reason
            else ""
        )
        fail(f"Failed to unmount: {reason}{busy}")
