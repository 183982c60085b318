"""``Orders``, the interface that the web page and the schedules use, on top of the management API."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import VolumeInfo
from sheepdog.errors import InvalidParameters, SheepdogError, VdiLocked
from sheepdog.management.api import Management
from sheepdog.management.errors import Changed
from sheepdog.management.records import Snapshot, Volume
from sheepdog.wire.results import error_for


class ManagedOrders(Orders):
    """Refuses an existing result, which the management API would return."""

    def __init__(self, management: Management) -> None:
        self._management = management

    async def create(self, name: str, size_bytes: int, *, copies: str = "") -> VolumeInfo:
        with _classic_words():
            if size_bytes < 1:
                raise InvalidParameters("a volume must have at least 1 byte")
            return _info(await self._management.create_volume(name, size_bytes, redundancy=copies, exclusive=True))

    async def snapshot(self, name: str, tag: str) -> VolumeInfo:
        return (await self.snapshot_together([name], tag))[0]

    async def snapshot_together(self, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        with _classic_words():
            return [_info(one) for one in await self._management.take_group_snapshot(names, tag, exclusive=True)]

    async def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        with _classic_words():
            return _info(await self._management.clone_snapshot((name, snapshot), target, exclusive=True))

    async def resize(self, name: str, size_bytes: int) -> VolumeInfo:
        with _classic_words():
            return _info(await self._management.resize_volume(name, size_bytes))

    async def roll_back(self, name: str, snapshot: str | int, *, vid: int = 0, force: bool = False) -> VolumeInfo:
        with _classic_words():
            await self._management.roll_back((name, snapshot), vid=vid, force=force)
            return _info(await self._management.get_volume(name))

    async def delete(self, name: str, snapshot: str | int | None = None, *, vid: int = 0, force: bool = False) -> None:
        with _classic_words():
            if snapshot is None or snapshot == "":
                await self._management.delete_volume(name, vid=vid, force=force, missing_ok=False)
                return
            found = await self._management.get_snapshot((name, snapshot))
            if vid not in (0, found.vid):
                raise Changed("it was changed in the meantime: check its state and try again")
            await self._management.delete_snapshot(found, force=force, missing_ok=False)

    async def users(self, name: str, snapshot: str | int | None = None) -> Sequence[str]:
        with _classic_words():
            if snapshot is None or snapshot == "":
                return await self._management.volume_users(name)
            return await self._management.snapshot_users((name, snapshot))

    async def cancel_job(self, job: str) -> None:
        await self._management.cancel_job(job)


@contextmanager
def _classic_words() -> Iterator[None]:
    """Gives errors the text that dog prints for their result code, unless their own says more."""
    try:
        yield
    except (InvalidParameters, VdiLocked, Changed):
        raise
    except SheepdogError as error:
        raise error_for(error.result) from error


def _info(one: Volume | Snapshot) -> VolumeInfo:
    if isinstance(one, Snapshot):
        name, tag, number, since = one.volume, one.tag, one.number, one.taken
    else:
        name, tag, number, since = one.name, "", one.next_snapshot, one.since
    return VolumeInfo(
        name, one.vid, one.size_bytes, one.object_bytes, isinstance(one, Snapshot), tag, number, since, one.parent_vid,
        one.redundancy, one.allocated_bytes, one.encrypted, one.key_missing,
    )  # fmt: skip
