"""Creates, deletes and opens accounts and their containers."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress

import anyio

from sheepdog.api import (
    HeldMap,
    Hypervolume,
    Hypervolumes,
    InvalidParameters,
    Services,
    VdiExists,
    VdiNotFound,
    data_oid,
)
from sheepdog_frontend_http.container import Container, Gone
from sheepdog_frontend_http.demand import OnDemand
from sheepdog_frontend_http.directory import Directory
from sheepdog_frontend_http.index import Index
from sheepdog_frontend_http.layout import CONTAINER_NAME_BYTES_MAX, HIDDEN, PAGE_BYTES, Page, unpack_page
from sheepdog_frontend_http.records import Records
from sheepdog_frontend_http.space import Space
from sheepdog_frontend_http.tasks import check_held, for_each

logger = logging.getLogger(__name__)

VOLUME_NAME_BYTES_MAX = 255
OPEN_S = 30.0  # after that the client gets an error that the cluster is unavailable
USER = "http"  # the name under which volumes are open


class NoAccount(Exception):
    """There is no such account."""


class NoContainer(Exception):
    """There is no such container."""


class NotEmpty(Exception):
    """The account or container is not empty."""


class BadName(Exception):
    """No account or container can have that name; the message says why."""


class Bucket:
    """An open container with its index."""

    def __init__(self, container: Container) -> None:
        self.container = container
        self.records = Records(container)
        self.index = Index(container, self.records)
        self.users = 0
        self.used_at = float("-inf")


class Account:
    """An open account."""

    def __init__(self, volume: Hypervolume) -> None:
        self.volume = volume
        self.directory = Directory(volume, PAGE_BYTES)

    async def find(self, name: str) -> tuple[int, Page] | None:
        """The block and the page of a container, or ``None``."""
        found = await self.directory.find(name.encode())
        page = unpack_page(found[1]) if found else None
        return (found[0], page) if found and page else None

    async def pages(self, slots: Sequence[int]) -> list[Page]:
        """The containers in these blocks, by name."""
        pages: list[Page] = []

        async def read(slot: int) -> None:
            page = unpack_page(await self.volume.read(slot, 0, PAGE_BYTES) or b"\0")
            if page is not None:
                pages.append(page)

        await for_each(slots, read)
        return sorted(pages, key=lambda page: page.name)


class Accounts:
    """The accounts of the cluster."""

    def __init__(self, hypervolumes: Hypervolumes, services: Services) -> None:
        self._hypervolumes = hypervolumes
        self._services = services
        self._accounts: dict[str, Account] = {}
        self._buckets: dict[tuple[str, str], Bucket] = {}
        self._lock = anyio.Lock()

    # ---- accounts

    async def account(self, name: str) -> Account:
        """:raises NoAccount: there is none."""
        known = self._accounts.get(name)
        if known is not None and not known.volume.deleted:
            return known
        if known is not None:
            await self._forget(name)
        check_account(name)
        with anyio.fail_after(OPEN_S):
            async with self._lock:
                if name not in self._accounts:
                    try:
                        self._accounts[name] = Account(await self._hypervolumes.open(name, user=USER))
                    except VdiNotFound:
                        raise NoAccount(name) from None
                    except InvalidParameters:
                        raise BadName(f"{name} is a disk volume, not an account: choose another account name") from None
                return self._accounts[name]

    async def create_account(self, name: str) -> bool:
        """Creates the account. Returns False if it existed already."""
        check_account(name)
        try:
            await self._hypervolumes.create(name)
        except VdiExists:
            await self.account(name)  # raises if the volume is not an account
            return False
        return True

    async def delete_account(self, name: str) -> None:
        """:raises NotEmpty: it has containers. :raises NoAccount: there is none."""
        async with self._using(name) as account:
            async with account.volume.hold() as map_, self._lock:
                if await account.pages(map_.blocks()):
                    raise NotEmpty(name)
                await self._delete(name, map_)
            await self._forget(name)

    async def containers(self, name: str) -> list[Page]:
        """The containers of an account, by name. Their totals may lack the last changes.

        :raises NoAccount: there is none.
        """
        async with self._using(name) as account:
            async with account.volume.hold() as map_:
                slots = list(map_.blocks())
            return await account.pages(slots)

    async def totals(self, name: str) -> list[Page]:
        """As ``containers``, with totals that include the last changes.

        :raises NoAccount: there is none.
        """
        pages = await self.containers(name)
        for at, page in enumerate(pages):
            if page.pending:
                with suppress(NoContainer):
                    async with self.bucket(name, page.name.decode("utf-8", "replace")) as bucket:
                        pages[at] = await bucket.container.totals()
        return pages

    @asynccontextmanager
    async def _using(self, name: str) -> AsyncIterator[Account]:
        account = await self.account(name)
        try:
            yield account
        except VdiNotFound:
            await self._forget(name)
            raise NoAccount(name) from None

    async def _forget(self, name: str) -> None:
        account = self._accounts.pop(name, None)
        for key in [key for key in self._buckets if key[0] == name]:
            await self._close(key)
        if account is not None:
            await account.volume.aclose()

    # ---- containers

    async def create_container(self, account_name: str, name: str) -> bool:
        """Creates the container. Returns False if it existed already.

        :raises NoAccount: the account does not exist.
        :raises BadName: the name is invalid.
        """
        check_container(account_name, name)
        async with self._using(account_name) as account:
            if await account.find(name):
                return False
            volume_name = f"{account_name}/{name}"
            async with account.volume.hold() as map_, self._lock:
                if await account.find(name):
                    return False
                for one in (volume_name, f"{volume_name}/allocator"):
                    await self._recreate(one, map_, directory=one == volume_name)
                async with aclosing(await self._hypervolumes.open(f"{volume_name}/allocator", user=USER)) as data:
                    check_held(map_)  # or the name may have led to the allocator of another sheep's container
                    await Space.format(data)
                slot = await account.directory.place(name.encode())
                try:
                    now = int(self._services.clock.time())
                    page = Page(name.encode(), created=now, generation=now * 10**9)
                    await map_.add([slot])
                    await account.volume.create(slot, page.pack(data_oid(account.volume.vid, slot)))
                finally:
                    account.directory.placed(slot)
        return True

    async def _recreate(self, volume: str, map_: HeldMap, *, directory: bool) -> None:
        """Creates an empty hypervolume. Replaces one that a crash left while creating or deleting a container.

        :raises BadName: the volume of that name has data.
        """
        try:
            await self._hypervolumes.create(volume)
        except VdiExists:
            try:
                if directory and await self._has_objects(volume):
                    check_held(map_)
                    raise BadName(
                        f"volume {volume} has objects, but its account has no entry for it: choose another name, or "
                        "delete the volume"
                    ) from None
                await self._delete(volume, map_)
            except InvalidParameters:
                raise BadName(f"{volume} is a disk volume: choose another name") from None
            logger.info("volume %s belongs to no container and is replaced", volume)
            await self._hypervolumes.create(volume)

    async def _has_objects(self, directory: str) -> bool:
        """Whether a client has stored something in that volume. A block that is lost may have been an object."""
        async with aclosing(await self._hypervolumes.open(directory, user=USER)) as volume:
            async with volume.hold() as map_:
                slots = map_.blocks()
            for slot in slots:
                first = await volume.read(slot, 0, 1)
                if first is None or bytes(first) not in (b"\0", HIDDEN):
                    return True
        return False

    async def _delete(self, volume: str, map_: HeldMap) -> None:
        """Deletes by name, which is safe only while the account is held: else the name may have a new owner."""
        check_held(map_)
        await self._hypervolumes.delete(volume)

    async def delete_container(self, account_name: str, name: str) -> None:
        """Deletes the container and its volumes.

        :raises NotEmpty: there are objects in it.
        :raises NoContainer: there is none.
        """
        # Volumes are deleted by name, so no container of that name may be created before they are gone.
        async with (
            self._using(account_name) as account,
            self.bucket(account_name, name) as bucket,
            account.volume.hold() as map_,
            self._lock,
        ):
            async with bucket.container.closing() as empty:
                if not empty:
                    raise NotEmpty(name)
                found = await account.find(name)
                if found is None:
                    raise NoContainer(name)
                try:
                    await account.directory.remove(found[0], map_)
                finally:
                    account.directory.placed(found[0])
            try:
                for one in (f"{account_name}/{name}/allocator", f"{account_name}/{name}"):
                    with suppress(VdiNotFound, InvalidParameters):  # an earlier attempt came this far
                        await self._delete(one, map_)
            finally:
                await self._close((account_name, name))

    @asynccontextmanager
    async def bucket(self, account_name: str, name: str, *, visit: bool = False) -> AsyncIterator[Bucket]:
        """The open container.

        :param visit: do not keep it open for this use, unless the collector has hidden onodes to clean up in it.
        :raises NoContainer: there is none, or it was deleted inside the block.
        :raises NoAccount: its account does not exist.
        """
        key = (account_name, name)
        bucket = self._buckets.get(key)
        if bucket is not None and bucket.container.volume.deleted:  # there may be a new one of that name
            del self._buckets[key]
            bucket = None
        if bucket is None:
            with anyio.fail_after(OPEN_S):
                bucket = await self._open(account_name, name)
        bucket.users += 1
        try:
            yield bucket
            visit = visit and not (await bucket.container.page()).hidden
        except Gone, VdiNotFound:
            if self._buckets.get(key) is bucket:
                del self._buckets[key]
            raise NoContainer(name) from None
        finally:
            bucket.users -= 1
            if not visit:
                bucket.used_at = self._services.clock.monotonic()

    async def _open(self, account_name: str, name: str) -> Bucket:
        try:
            check_container(account_name, name)
        except BadName:
            raise NoContainer(name) from None
        async with self._using(account_name) as account, self._lock:
            key = (account_name, name)
            if key not in self._buckets:
                found = await account.find(name)
                if found is None:
                    raise NoContainer(name)
                volume_name = f"{account_name}/{name}"
                try:
                    volume = await self._hypervolumes.open(volume_name, user=USER)
                    allocator = await self._hypervolumes.open(f"{volume_name}/allocator", user=USER)
                except VdiNotFound:
                    raise NoContainer(name) from None
                data = OnDemand(self._hypervolumes, allocator, self._services.clock, USER)
                self._buckets[key] = Bucket(
                    Container(volume_name, account.volume, found[0], volume, data, self._services)
                )
            return self._buckets[key]

    async def _close(self, key: tuple[str, str]) -> None:
        bucket = self._buckets.pop(key, None)
        if bucket is not None:
            await bucket.container.aclose()

    # ---- open containers

    def open_buckets(self) -> list[Bucket]:
        """The containers that are open because they were used recently."""
        return list(self._buckets.values())

    async def close_unused(self, seconds: float) -> None:
        """Closes the containers that have been unused for this long."""
        now = self._services.clock.monotonic()
        async with self._lock:
            for key, bucket in list(self._buckets.items()):
                if not bucket.users and now - bucket.used_at > seconds:
                    await self._close(key)

    async def aclose(self) -> None:
        """Closes all accounts and containers."""
        for name in list(self._accounts):
            await self._forget(name)


def check_account(name: str) -> None:
    """:raises BadName: the account name is invalid."""
    if not name or "/" in name or "\0" in name or len(name.encode("utf-8", "surrogatepass")) > VOLUME_NAME_BYTES_MAX:
        raise BadName("an account name must have 1 to 255 bytes and no slash")
    try:
        name.encode()
    except UnicodeEncodeError:
        raise BadName("an account name must be UTF-8") from None


def check_container(account: str, name: str) -> None:
    """:raises BadName: the container name is invalid in this account."""
    check_account(account)
    try:
        length = len(name.encode())
    except UnicodeEncodeError:
        raise BadName("a container name must be UTF-8") from None
    room = VOLUME_NAME_BYTES_MAX - len(f"{account}//allocator".encode())
    longest = min(CONTAINER_NAME_BYTES_MAX, room)
    if not name or "/" in name or "\0" in name or length > longest:
        raise BadName(f"a container name in account {account} must have 1 to {longest} bytes and no slash")
