"""One container: its objects by name, each of which is replaced atomically.

An object is an onode in the container's directory (``directory``) and, if it is large, blocks of the data volume
(``space``). A new version is prepared separately, and one write of its onode makes it current. For that moment the
sheep *holds* the directory, which excludes all other sheep, so several sheep can serve one container.

A change touches several blocks, so it is recorded in the container's page (``layout.Page``) until it is complete. A
sheep that takes over the directory from another first completes or rolls back the changes that it finds there. The page
also logs which onodes have changed recently, which keeps the index of names up to date (``index``).

Blocks that belong to no object are owned by hidden onodes (``hidden``).

Three rules keep an acknowledged object safe from timers, clean-ups and other requests:

1. An onode is written only inside ``_exclusive``. There the task holds the locks of all names that it touches, the
   sheep holds the directory, interrupted changes have been resolved, and the task cannot be cancelled.
2. A hidden onode is identified by its name and the number of the change that made it. Each operation on one checks
   that inside ``_exclusive``, so an outdated ``Found`` can neither bring an onode back nor remove its successor.
3. Blocks are freed only by ``release``, which first marks their hidden onode as condemned. No object can take over
   the blocks of a condemned onode.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import anyio

from sheepdog.api import Buffer, HeldMap, Hypervolume, Services, SheepdogError, data_oid
from sheepdog_frontend_http.demand import OnDemand
from sheepdog_frontend_http.directory import Directory, Search
from sheepdog_frontend_http.hidden import (
    MULTIPART,
    UPLOAD,
    condemned,
    garbage_name,
    represented,
    same,
    subtract,
    upload_of,
    version,
    with_parts,
)
from sheepdog_frontend_http.layout import (
    HIDDEN,
    NO_SLOT,
    ONODE_BYTES,
    PAGE_BYTES,
    PENDING_MAX,
    Damaged,
    Extent,
    Onode,
    Page,
    Pending,
    extents_bytes,
    unpack_onode,
    unpack_page,
)
from sheepdog_frontend_http.space import Space
from sheepdog_frontend_http.tasks import NamedLocks, check_held, for_each

logger = logging.getLogger(__name__)

FIRST_READ_BYTES = 64 * 1024  # of an onode: small objects need no second read
CHANGES_MAX = PENDING_MAX - 4  # concurrent changes
PAUSE_S = 0.25  # between retries after a temporary error of the cluster
INSIST_S = 20.0
CLOSE_S = 1.0  # for storing the page; otherwise the next sheep to hold the directory does it
FIND_S = 30.0  # after that the client gets an error that the cluster is unavailable
COMMIT_S = 60.0  # a change that has begun gets this long to complete, even if its client is gone


class Gone(Exception):
    """The container does not exist any more."""


class Changed(Exception):
    """The object or upload was changed concurrently."""


@dataclass(frozen=True, slots=True)
class Found:
    """An object as it was at one moment.

    :param data: the data of an inline object, as far as it was read; at least ``size`` bytes after ``Container.whole``.
    """

    slot: int
    onode: Onode
    data: Buffer = b""


Decide = Callable[[Found | None], "tuple[Onode, Buffer] | None"]
"""Given the current version, returns the next one: an onode with any inline data, or ``None`` for no object.

It is called while no other task can change the object. If it raises, nothing is changed.
"""


class Follower(Protocol):
    """An observer of the changes that this sheep makes."""

    def stored(self, generation: int, slot: int, onode: Onode | None) -> None:
        """The stored page now says that the slot has changed in that generation."""

    async def changed(self, map_: HeldMap, before: int) -> None:
        """This sheep has advanced the container from generation ``before``, and still holds its directory."""


class Container:
    """An open container."""

    def __init__(
        self,
        name: str,
        account: Hypervolume,
        page_slot: int,
        volume: Hypervolume,
        data: OnDemand,
        services: Services,
    ) -> None:
        """:param page_slot: the block of the account's volume that has the container's page."""
        self.name = name
        self.services = services
        self.directory = Directory(volume, FIRST_READ_BYTES)
        self.data = data
        self.space = Space(data, self._owned, self._remove_hidden)
        self.reading: dict[int, int] = {}  # first block of a version -> number of readers on this sheep
        self.follower: Follower | None = None
        self._account = account
        self._page_slot = page_slot
        self._page = Page(b"")
        self._turn = 0
        self._closed = False  # it is being deleted
        self._active: set[int] = set()  # numbers of the changes that are being made here
        self._source_slots: dict[int, list[int]] = {}  # by change; they may be pinned until it is resolved
        self._names = NamedLocks()
        self._places = anyio.Semaphore(CHANGES_MAX, fast_acquire=True)
        self._take_over_lock = anyio.Lock()
        self._save_lock = anyio.Lock(fast_acquire=True)
        self._unsaved: list[tuple[int, int, Onode | None]] = []  # for the follower, once the page is stored
        self._saved_generation = 0
        self._followed = 0  # the generation that was last reported to the follower
        self._wanted = self._saved = 0

    @property
    def volume(self) -> Hypervolume:
        """The hypervolume of the directory."""
        return self.directory.volume

    @property
    def generation(self) -> int:
        """The generation of the log; current only while this sheep holds the directory."""
        return self._page.generation

    @property
    def unsaved(self) -> bool:
        """Whether this sheep has finished changes that the stored page still calls pending."""
        return self._page.generation != self._saved_generation

    def now(self) -> int:
        """Nanoseconds since 1970."""
        return int(self.services.clock.time() * 1_000_000) * 1000

    def new_number(self) -> int:
        """A random id for a change or an upload."""
        return self.services.random.getrandbits(63) | 1

    async def aclose(self) -> None:
        """Stores the page if necessary, and closes the container's volumes."""
        with anyio.move_on_after(CLOSE_S, shield=True), suppress(SheepdogError, Gone):
            if self.unsaved and not self._closed:
                async with self.volume.hold() as map_:
                    if map_.turn == self._turn:
                        await self._save_page(map_)
        with anyio.CancelScope(shield=True):
            await self.volume.aclose()
            await self.data.aclose()

    # ---- lookups

    async def find(self, name: bytes) -> Found | None:
        """The object of that name as it is now.

        :raises SheepdogError: it cannot be read at present.
        """
        with anyio.fail_after(FIND_S):
            return (await self._search(name, FIRST_READ_BYTES))[0]

    async def _search(self, name: bytes, read_bytes: int, map_: HeldMap | None = None) -> tuple[Found | None, Search]:
        while True:
            search = await self.directory.search(name, read_bytes, map_)
            if search.found is None:
                return None, search
            slot, data = search.found
            more = ONODE_BYTES + extents_bytes(data)
            if more > len(data):
                data = await self.volume.read(slot, 0, more) or b"\0"
            onode = self._unpack(slot, data)
            if onode is not None and onode.name == name:
                return Found(slot, onode, memoryview(data)[ONODE_BYTES:] if onode.inline else b""), search

    def _unpack(self, slot: int, data: Buffer) -> Onode | None:
        try:
            return unpack_onode(data)
        except Damaged as error:
            raise SheepdogError(f"container {self.name}, block {slot}: {error}") from None

    async def whole(self, found: Found) -> Found | None:
        """The object with all its inline data, or ``None`` if that version is no longer current."""
        onode = found.onode
        if not onode.inline or len(found.data) >= onode.size:
            return found
        data = await self.volume.read(found.slot, 0, ONODE_BYTES + onode.size)
        if data is None or self._unpack(found.slot, data) != onode:
            return None
        return Found(found.slot, onode, memoryview(data)[ONODE_BYTES:])

    async def load(self, name: bytes) -> Found | None:
        """As ``find``, with all data of an inline object."""
        while (found := await self.find(name)) is not None:
            if (whole := await self.whole(found)) is not None:
                return whole
        return None

    async def at(self, slot: int) -> Onode | None:
        """The onode in a block, without its extents."""
        data = await self.volume.read(slot, 0, ONODE_BYTES)
        if data is None or not data[0]:
            return None
        return self._unpack(slot, data) if not extents_bytes(data) else _without_extents(data)

    async def page(self) -> Page:
        """Reads the stored page.

        :raises Gone: the container does not exist any more.
        """
        page = unpack_page(await self._account.read(self._page_slot, 0, PAGE_BYTES) or b"\0")
        if page is None or page.name != self.name.rpartition("/")[2].encode():
            raise Gone(self.name)
        return page

    async def totals(self) -> Page:
        """The stored page, with totals that include the pending changes which have been made."""
        page = await self.page()
        for record in page.pending.values():
            if not record.hidden:
                now = await self.at(record.slot)
                page.count_change(record, None if now is None or now.hidden else now.size)
        return page

    # ---- changing

    async def change(
        self,
        name: bytes,
        decide: Decide,
        *,
        sources: Sequence[Found] = (),
        needs: Sequence[Found] = (),
        whole: bool = False,
        puts: bool = False,
    ) -> Found | None:
        """Replaces the object with the result of ``decide``, atomically for all sheep. Returns the new version.

        :param sources: hidden onodes whose blocks the new version takes over. They are removed, and their unused blocks
            become garbage. If there are several, the first is a multipart upload and the others are its parts.
        :param needs: hidden onodes that must still exist, and stay.
        :param whole: ``decide`` gets all data of an inline object.
        :param puts: ``decide`` makes a new version, so the block map alone may show that there is no old one.
        :raises Changed: one of ``sources`` or ``needs`` is not there any more.
        :raises SheepdogError: the object is the old or the new version, whole in both cases.
        """
        required = [*sources, *needs]
        async with self._exclusive(name, *(one.onode.name for one in required)) as map_:
            old, search = await self._search(name, ONODE_BYTES, map_ if puts else None)
            if whole and old is not None:
                old = await self.whole(old)
            if required:
                await for_each(required, self._check)
            new = decide(old)
            if new is None and old is None:
                await self.directory.drop_unwritten(search, map_)
                return None
            return await self._replace(map_, name, old, search, new, sources)

    async def _check(self, found: Found) -> None:
        """:raises Changed: the hidden onode is gone or condemned."""
        there = await self.at(found.slot)
        if there is None or not same(there, found.onode) or condemned(there):
            raise Changed(f"an upload to {self.name} was abandoned")

    async def _replace(
        self,
        map_: HeldMap,
        name: bytes,
        old: Found | None,
        search: Search | None,
        new: tuple[Onode, Buffer] | None,
        sources: Sequence[Found] = (),
    ) -> Found | None:
        number = self.new_number()
        had = [one for found in ([old] if old else []) + list(sources) for one in found.onode.extents]
        left = subtract(had, new[0].extents if new else ())
        if parts := [one.onode for one in sources[1:]]:
            await self._write(map_, sources[0].slot, *with_parts(sources[0].onode, sources[0].data, parts))
        reserved: list[int] = []
        try:
            for one in ([] if old else [name]) + ([garbage_name(left)] if left else []):
                reserved.append(await self.directory.place(one, search if one == name else None))
            check_held(map_)  # or a later hold's page would count the change from an outdated ``old``
        except BaseException:
            if reserved:  # resolving this record releases the reserved blocks
                second = reserved[1] if len(reserved) > 1 else NO_SLOT
                self._page.pending[number] = Pending(reserved[0], number, garbage=second, hidden=True)
            raise
        hidden = name.startswith(HIDDEN)
        record = Pending(
            old.slot if old else reserved[0], number, old.onode.size if old and not hidden else None,
            reserved[-1] if left else NO_SLOT, sources[0].slot if sources else NO_SLOT, new is None, hidden,
        )  # fmt: skip
        made = None if new is None else Found(record.slot, replace(new[0], change=number), new[1])
        waste = self._garbage(left, number, old) if left else None
        self._active.add(number)
        self._source_slots[number] = [one.slot for one in sources]
        try:
            await self._begin(map_, record, reserved)
            if waste is not None:
                await self._write(map_, record.garbage, waste)
            if made is None:
                await self.directory.remove(record.slot, map_)
            else:
                await self._write(map_, record.slot, made.onode, made.data)
            await self._remove_sources(self._source_slots[number], map_)
            check_held(map_)  # or the page in memory may belong to a later hold
            # no await until the page is fully updated
            self._page.count_change(record, None if made is None else made.onode.size)
            self._page.hidden += (waste is not None) - len(sources) + hidden * ((new is not None) - (old is not None))
            self._note(record.slot, made.onode if made else None)
            if waste is not None:
                self._note(record.garbage, waste)
            for source in sources:
                self._note(source.slot, None)
            del self._page.pending[number], self._source_slots[number]
        finally:
            self._active.discard(number)
        # A simple change stays pending in the stored page until the next write of the page, which saves one write of
        # three. Listings and totals read the onodes of pending changes, and resolving a finished one only counts it.
        if not record.simple:
            await self._save_page(map_)
        for one_slot in reserved:
            await self.directory.reachable(one_slot)
        return made

    async def _begin(self, map_: HeldMap, record: Pending, reserved: Sequence[int]) -> None:
        """Stores the page with the pending change, and then adds the new blocks to the block map.

        In the other order, an interruption could leave a mapped block that no change explains, and that seems lost.
        """
        self._page.pending[record.change] = record
        await self._save_page(map_)
        await map_.add(reserved)

    def _garbage(self, extents: tuple[Extent, ...], number: int, old: Found | None) -> Onode:
        about: dict[str, object] = {"of": version(old.onode)} if old else {}
        if old and old.onode.name.startswith(UPLOAD):
            about["upload"] = 1  # its uploader may still write
        return Onode(
            garbage_name(extents), sum(one.length for one in extents), modified=self.now(), allocator=self.data.vid,
            extents=extents, inline=False, complete=False, change=number, metadata=about,
        )  # fmt: skip

    async def _remove_sources(self, slots: Sequence[int], map_: HeldMap) -> None:
        """Removes the first source last: after a crash only it says which parts share blocks with the new object."""
        if slots:
            await for_each(slots[1:], partial(self.directory.remove, map_=map_))
            await self.directory.remove(slots[0], map_)

    def _note(self, slot: int, onode: Onode | None) -> None:
        self.directory.placed(slot)
        self._page.note(slot)
        self._unsaved.append((self._page.generation, slot, onode))

    async def _write(self, map_: HeldMap, slot: int, onode: Onode, data: Buffer = b"") -> None:
        packed = onode.pack(data_oid(self.volume.vid, slot))
        content = b"".join((packed, data)) if data else packed
        await insist(lambda: self.volume.create(slot, content), map_)

    async def _save_page(self, map_: HeldMap) -> None:
        """Stores the current or a later state of the page. Tasks that arrive during a write share the next one."""
        self._wanted += 1
        mine = self._wanted
        async with self._save_lock:
            if self._closed:
                raise Gone(self.name)
            if self._saved < mine:
                wanted, generation, told = self._wanted, self._page.generation, len(self._unsaved)
                page = self._page.pack(data_oid(self._account.vid, self._page_slot))
                await insist(lambda: self._account.write(self._page_slot, 0, page), map_)
                self._saved, self._saved_generation = wanted, generation
                if self.follower is not None:
                    for change in self._unsaved[:told]:
                        self.follower.stored(*change)
                del self._unsaved[:told]

    async def flush(self) -> Page:
        """Stores the page with every finished change. Returns it, with as much of the log as is in memory."""
        with anyio.fail_after(COMMIT_S, shield=True):
            async with self.holding() as map_:
                return await self.saved_page(map_)

    async def saved_page(self, map_: HeldMap) -> Page:
        """As ``flush``, for a task that holds the directory."""
        page = replace(self._page, pending=dict(self._page.pending), log=list(self._page.log))
        if self.unsaved:
            await self._save_page(map_)
        return page

    @asynccontextmanager
    async def _exclusive(self, *names: bytes) -> AsyncIterator[HeldMap]:
        """No other task of any sheep changes these onodes inside the block. Parts share the lock of their upload."""
        with anyio.fail_after(COMMIT_S, shield=True):
            async with self._names.all(map(upload_of, names)), self._places, self.holding() as map_:
                yield map_

    # ---- taking over from other sheep

    @asynccontextmanager
    async def holding(self) -> AsyncIterator[HeldMap]:
        """Holds the directory against other sheep, after loading the current page and resolving interrupted changes.

        Do not nest it: a sheep that has asked for the directory in between would wait for the outer block, and the
        inner one for that sheep.

        :raises Gone: the container does not exist any more.
        """
        async with self.volume.hold() as map_:
            if self._closed:
                raise Gone(self.name)
            if map_.turn != self._turn or self._abandoned():
                with anyio.fail_after(COMMIT_S, shield=True):
                    async with self._take_over_lock:
                        await self._take_over(map_)
            yield map_
            before, self._followed = self._followed, self._page.generation
            if self.follower is not None and before != self._followed:
                await self.follower.changed(map_, before)

    def _abandoned(self) -> list[Pending]:
        """Changes that have begun, and that no task of this sheep is making."""
        return [record for record in self._page.pending.values() if record.change not in self._active]

    async def _take_over(self, map_: HeldMap) -> None:
        if map_.turn != self._turn:
            async with self._save_lock:
                self._page = await self.page()
                self._saved_generation = self._followed = self._page.generation
                self._unsaved.clear()
            self.directory.reset()
            if not self._page.ours:
                # larger than any earlier generation, so that the index is rebuilt
                self._page.generation, self._page.hidden, self._page.ours = self.now(), 1, True
                await self._save_page(map_)
            self._turn = map_.turn
        left = self._abandoned()
        for record in left:
            await self._finish_pending(record, map_)
        if not all(record.simple for record in left):
            logger.info("container %s: resolving an interrupted change", self.name)
            await self._save_page(map_)

    @asynccontextmanager
    async def closing(self) -> AsyncIterator[bool]:
        """Yields whether the container is empty, and if so closes it for changes unless the block raises."""
        async with AsyncExitStack() as stack:
            for _ in range(CHANGES_MAX):  # waits for the changes in progress, including the collector's
                await stack.enter_async_context(self._places)
            await stack.enter_async_context(self.holding())
            async with self._save_lock:
                self._closed = empty = not self._page.count
            try:
                yield empty
            except BaseException:
                if empty:
                    self._closed, self._turn = False, 0  # the page may be gone
                raise
            self._followed = self._page.generation  # the index of a deleted container needs no care

    async def adopt(self) -> None:
        """Converts the page back to our format if the original has written it."""
        async with self.holding(), self._take_over_lock:
            if not (await self.page()).ours:
                self._turn = 0
        await self.flush()

    async def none_hidden(self, generation: int) -> None:
        """Resets the count of hidden onodes, if the container is still in the generation in which it had none."""
        with anyio.fail_after(COMMIT_S, shield=True):
            async with self.holding() as map_:
                if self._page.hidden and self._page.generation == generation and not self._page.pending:
                    self._page.hidden = 0
                    await self._save_page(map_)

    async def note_missing(self, slots: Sequence[int]) -> None:
        """Logs these slots as changed, for the index. A crash can leave removed parts out of the log."""
        async with self._exclusive() as map_:
            for slot in slots:
                self._page.note(slot)
            await self._save_page(map_)

    async def _finish_pending(self, record: Pending, map_: HeldMap) -> None:
        """Completes or rolls back an interrupted change. It can be repeated after a failure."""
        slots = [slot for slot in (record.slot, record.garbage, record.source) if slot != NO_SLOT]
        now = await self.at(record.slot)
        done = now is None if record.removes else now is not None and now.change == record.change
        waste = None if record.garbage == NO_SLOT else await self.at(record.garbage)
        if done:
            sources = await self._sources(record.source)
            self._source_slots[record.change] = [*self._source_slots.get(record.change, ()), *sources]
            await self._remove_sources(sources, map_)
        elif waste is not None and waste.change == record.change:
            await self.directory.remove(record.garbage, map_)
        slots = sorted({*slots, *self._source_slots.get(record.change, ())})
        for slot in slots:
            if slot != record.slot or now is None:
                await self.directory.bridge(slot, map_)
        for slot, onode in ((record.slot, now), (record.garbage, waste)):
            if done and onode is not None:
                await self.directory.connect(onode.name, slot, map_)
        check_held(map_)  # or the page in memory may belong to a later hold
        # no await until the page is fully updated
        self._page.count_change(record, None if now is None else now.size)
        self._page.hidden += (
            record.garbage != NO_SLOT
        ) + record.hidden  # too many at worst; the collector corrects that
        for slot in slots:
            self.directory.placed(slot)
            self._page.note(slot)
        del self._page.pending[record.change]
        self._source_slots.pop(record.change, None)

    async def _sources(self, slot: int) -> list[int]:
        """The slots of the hidden onode in that block and of its remaining parts."""
        onode = None if slot == NO_SLOT else await self.at(slot)
        if onode is None or not onode.hidden:
            return []
        head = await self.load(onode.name) if onode.name.startswith(MULTIPART) else None
        slots = [slot]

        async def find_part(name: bytes) -> None:
            if (part := await self.find(name)) is not None:
                slots.append(part.slot)

        await for_each(represented(head.onode, head.data) if head else [], find_part)
        return slots

    # ---- hidden onodes

    async def _owned(self, slot: int, change: int) -> Sequence[Extent]:
        data = await self.volume.read(slot, 0, FIRST_READ_BYTES)
        if data is None or not data[0]:
            return ()
        if ONODE_BYTES + extents_bytes(data) > len(data):
            data = await self.volume.read(slot, 0, ONODE_BYTES + extents_bytes(data)) or b"\0"
        onode = self._unpack(slot, data)
        return onode.extents if onode is not None and onode.hidden and onode.change == change else ()

    async def _remove_hidden(self, slot: int, change: int) -> None:
        """Removes a hidden onode whose blocks have been freed."""
        onode = await self.at(slot)
        if onode is None or not onode.hidden or onode.change != change:
            return
        async with self._exclusive(onode.name) as map_:
            now = await self.at(slot)
            if now is not None and same(now, onode):
                await self._replace(map_, now.name, Found(slot, now), None, None)  # ``at`` gives no extents

    async def touch(
        self, found: Found, extents: tuple[Extent, ...] | None = None, allocator: HeldMap | None = None
    ) -> Found:
        """Sets the time of a hidden onode without inline data to now, and its extents if any are given.

        All else is taken from the stored onode, which is newer than ``found`` after a write that only seemed to fail.

        :param allocator: the hold under which the extents were allocated. The next hold frees unclaimed ones.
        :raises Changed: it is gone or condemned.
        """
        async with self._exclusive(found.onode.name) as map_:
            now = await self.find(found.onode.name)
            if now is None or not same(now.onode, found.onode) or condemned(now.onode):
                raise Changed(f"an upload to {self.name} was abandoned")
            onode = replace(now.onode, modified=self.now())
            if extents is not None:
                onode = replace(onode, extents=extents, size=sum(one.length for one in extents), inline=False)
            if allocator is not None:
                check_held(allocator)
            await self._write(map_, now.slot, onode)
        return Found(now.slot, onode)

    async def release(self, found: Found, *, untouched: bool = False) -> bool:
        """Removes a hidden onode and frees its blocks. Returns False if it was already gone or has to stay.

        :param untouched: it stays if it was touched since ``found``.
        :raises SheepdogError: the onode may remain, and the collector removes it later.
        """
        async with self._exclusive(found.onode.name) as map_:
            now = await self.find(found.onode.name)
            if now is None or not same(now.onode, found.onode) or now.onode.change in self._page.pending:
                return False
            if untouched and now.onode.modified != found.onode.modified:
                return False
            if not now.onode.extents:
                await self._replace(map_, now.onode.name, now, None, None)
                return True
            if not condemned(now.onode):
                await self._write(map_, now.slot, replace(now.onode, metadata={"gone": 1}))
        await self.space.free(now.slot, now.onode.change)
        return True

    @contextmanager
    def reads(self, onode: Onode) -> Iterator[None]:
        """Registers a reader, so that this sheep keeps the blocks of this version if the object is replaced."""
        first = onode.extents[0].start if onode.extents else 0
        self.reading[first] = self.reading.get(first, 0) + 1
        try:
            yield
        finally:
            self.reading[first] -= 1
            if not self.reading[first]:
                del self.reading[first]

    def is_read(self, extents: Collection[Extent]) -> bool:
        """Whether a request on this sheep is reading these blocks."""
        return any(one.start <= first < one.start + one.count for first in self.reading for one in extents)


async def insist(action: Callable[[], Awaitable[None]], map_: HeldMap | None = None) -> None:
    """Runs ``action()``, and retries it while the cluster is temporarily unavailable.

    :param map_: a hold that must stay valid throughout.
    :raises SheepdogError: the error is not retryable, or has lasted for ``INSIST_S``.
    """
    attempts = 0
    while True:
        if map_ is not None:
            check_held(map_)
        try:
            return await action()
        except SheepdogError as error:
            attempts += 1
            if not error.retryable or attempts * PAUSE_S > INSIST_S:
                raise
            logger.debug("retrying: %s", error)
        await anyio.sleep(PAUSE_S)


def _without_extents(header: Buffer) -> Onode | None:
    bare = bytearray(header)
    bare[1076:1080] = bytes(4)
    return unpack_onode(bare)
