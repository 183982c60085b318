"""The commands that describe volumes and snapshots (docs/reference/wire-protocol.md#management-commands).

A *row* describes one of them. It is put together without an await after the volume table has confirmed that the vid
still has that name, so its settings never belong to another volume of the same name. A volume gets its stable id when
it is first described. A command with ``scope`` treats everything outside it as missing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

import anyio
import cbor2
from anyio.lowlevel import checkpoint

from sheepdog.daemon.control.admin.headers import VolumeHeaders
from sheepdog.daemon.control.catalog.interface import ListedVdi, VolumeContents
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.catalog.unavailable_volumes import presumed
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.runtime.awaiting import for_each
from sheepdog.encryption.luks import Header
from sheepdog.errors import InvalidParameters, RequestError, SheepdogError, TagNotFound, VdiNotFound
from sheepdog.model import labels
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.inode import InodeHeader
from sheepdog.model.name_index import sort_key
from sheepdog.model.names import HTTP_USERS, is_object_store
from sheepdog.model.plural import plural
from sheepdog.model.policy import data_shards
from sheepdog.model.scopes import Scope, encode_text
from sheepdog.model.setting_texts import check_requested
from sheepdog.model.settings import ATTACHED, CACHE, IDENTITY, INCOMPLETE, LABELS, LIMIT, Change
from sheepdog.model.stable_ids import stable_id, vid_in
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.volume_info import decode_name, info_of
from sheepdog.wire import commands
from sheepdog.wire.results import Result

ROWS_MAX = 1000
PAGE_BYTES_MAX = 240 * 1024
AT_ONCE = 1024  # entries of the table that are processed before other tasks may run
ROWS_AT_ONCE = 128
READS_MAX = 32  # volumes whose first bytes are read at once
ATTEMPTS_MAX = 20  # to describe a volume that keeps changing
SUBJECTS = (IDENTITY, LABELS, LIMIT, CACHE, ATTACHED, INCOMPLETE)


class Listing:
    """Serves ``describe``, ``list`` and ``changes``."""

    def __init__(
        self,
        vdis: Vdis,
        headers: VolumeHeaders,
        keys: VolumeKeys,
        retained: RetainedVolumes,
        contents: Callable[[], VolumeContents],
    ) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._settings = vdis.settings
        self._headers = headers
        self._keys = keys
        self._retained = retained
        self._contents = contents

    # ---- commands

    async def describe(self, command: commands.Describe) -> Fields:
        scope = Scope.unpack(command.scope)
        snapshot = command.snapshot is not None or bool(command.tag or command.id)
        await self._settings.complete()
        for _ in range(ATTEMPTS_MAX):
            if command.snapshot is not None:
                vid = (await self._find_snapshot(command.snapshot, scope)).vdi_id
            elif command.identity is not None:
                vid = await self._find_id(command.identity, scope)
            else:
                vid = await self._find(command.name, command.tag, command.id, scope)
            for row in await self.rows([vid]):
                if is_hidden(scope, row["hyper"], row["size"]):
                    raise VdiNotFound(f"there is no volume {decode_name(command.name) or command.identity}")
                same = command.identity is None or row["settings"].get(IDENTITY) == command.identity
                if same and row["snapshot"] == snapshot and self.contains(scope, row["name"]):
                    return row
            await anyio.sleep(0.05)  # a snapshot or a rename is in progress
        raise RequestError("other operations keep changing the volume; try again", result=Result.AGAIN)

    async def page(self, command: commands.List) -> Fields:
        await self._settings.complete()
        await self._learn_names(self._state.vdis.unnamed())
        if command.tag:
            await self._learn_tags()
        limit = min(command.limit or 1, ROWS_MAX)
        if self._vdis.half_done.known:  # a volume is between two vids, and the table shows neither as working
            async with self._vdis.sequencer.exclusive() as lock:
                await self._vdis.half_done.resolve(lock, command.name or None)
                chosen = self._matching(command, limit + 1)
        else:
            chosen = self._matching(command, limit + 1)
        return _page(await self._rows_of_page(chosen[:limit], command), chosen, limit)

    async def changes(self, command: commands.Changes) -> Fields:
        scope = Scope.unpack(command.scope)
        new, old = await self.snapshot(command.snapshot, scope), await self.snapshot(command.base, scope)
        ranges, end = await self._contents().changes(info_of(new), info_of(old), command.offset)
        return {"ranges": [tuple(one) for one in ranges], "next": end}

    # ---- finding

    def contains(self, scope: Scope, name: bytes) -> bool:
        """Whether the volume of that name is in the scope, and with it its snapshots."""
        if self._retained.is_stored_name(name) and scope.restricted:
            return False  # a tenant reaches a deleted volume only through the module that retains it
        by_prefix = scope.restricted and not scope.labels and scope.names is None
        if name == HTTP_USERS and by_prefix and not self._settings.is_tenants_volume(name):
            return False  # it has the secrets of S3
        its = labels.unpack(self._settings.text(LABELS, name)) if scope.labels else {}
        return scope.contains(decode_name(name), its)

    async def snapshot(self, identity: str, scope: Scope) -> InodeHeader:
        """The snapshot with that stable id.

        :raises TagNotFound: there is none in the scope.
        :raises RequestError: VDI_READ, its inode is unavailable.
        """
        header = await self._find_snapshot(identity, scope)
        if not header.create_time:
            raise RequestError(
                f"the snapshot {header.snap_id} of {decode_name(header.name)} cannot be read now; "
                "'dog cluster health' shows which hosts are missing",
                result=Result.VDI_READ,
            )
        return header

    async def _find_snapshot(self, identity: str, scope: Scope) -> InodeHeader:
        """As ``snapshot``, but if the inode is unavailable, the header has only what the table knows."""
        await self._learn_names([vid_in(identity)])
        known = self._live(vid_in(identity))
        header = await self._header(known) if known is not None and known.snapshot else None
        known = self._live(vid_in(identity))  # during a rename, only the table's name has the labels
        if header is not None and header.name and known is not None and self.contains(scope, known.name or header.name):
            unavailable = not header.create_time
            if unavailable or stable_id(header.vdi_id, header.create_time) == identity:
                return header
        raise TagNotFound(f"there is no snapshot with the id {identity[:64]}")

    async def _find_id(self, identity: str, scope: Scope) -> int:
        while True:
            name = self._settings.name_of(identity)
            try:
                return await self._find(name, b"", 0, scope)
            except VdiNotFound:
                if self._settings.name_of(identity) == name:  # else it was renamed meanwhile
                    raise VdiNotFound(f"there is no volume with the id {identity[:64]}") from None

    async def _find(self, name: bytes, tag: bytes, number: int, scope: Scope) -> int:
        missing = f"there is no volume {decode_name(name)}"
        if not name or not self.contains(scope, name):
            raise VdiNotFound(missing)
        try:
            return (await self._vdis.find(name, tag, number, incomplete=True))[0]
        except VdiNotFound:
            raise VdiNotFound(missing) from None
        except TagNotFound:
            raise TagNotFound(f"the volume {decode_name(name)} has no snapshot {decode_name(tag) or number}") from None
        except RequestError as error:
            if error.result != Result.VDI_READ:
                raise
        async with self._vdis.sequencer.exclusive() as lock:  # its inode is unavailable
            return (await self._vdis.lookup(lock, name, tag, number)).vid

    def _live(self, vid: int) -> VdiState | None:
        table = self._state.vdis
        return (
            table.get(vid) if vid in table.in_use and vid not in table.deleted and vid not in table.half_done else None
        )

    async def members(self, scope: Scope) -> list[VdiState]:
        """The volumes and snapshots that were in the scope at the call, without the retained volumes."""
        found = []
        at_the_call = [known for snapshots in (False, True) for known in self._candidates(scope, b"", snapshots, b"")]
        for count, known in enumerate(at_the_call, 1):
            if self.contains(scope, known.name) and not self._retained.is_retained(known):
                found.append(known)
            if not count % AT_ONCE:
                await checkpoint()
        return found

    async def snapshots_of(self, name: bytes) -> list[InodeHeader]:
        """The snapshots that have the name."""
        members = await self.members(Scope(names=frozenset([decode_name(name)])))
        return [vdi.header for vdi in await self.read([known.vid for known in members if known.snapshot])]

    def _candidates(
        self, scope: Scope, prefix: bytes, snapshots: bool, start: bytes, wanted: Iterable[tuple[str, str]] = ()
    ) -> Iterator[VdiState]:
        """In the order of their keys, the complete ones that the scope may allow. Do not await meanwhile.

        :param wanted: more labels. Only the volumes with the rarest label are looked at.
        """
        table = self._state.vdis
        allowed: Iterable[bytes] = [encode_text(scope.prefix)]
        lists = [self._settings.labelled(*label) for label in (*scope.labels.items(), *wanted)]
        if scope.names is not None:
            lists.append(sorted(map(encode_text, scope.names)))
        if lists:
            common = max(prefix.rstrip(b"\0"), encode_text(scope.prefix))
            allowed = (name + b"\0" for name in _in_all(lists, common, start.partition(b"\0")[0]))
        for begin in allowed:
            if begin.startswith(prefix) or prefix.startswith(begin):
                found = table.by_name(max(begin, prefix), snapshots=snapshots, start=start)
                yield from (known for known in found if known.vid not in table.half_done and known.vid in table.in_use)

    def _matching(self, command: commands.List, count: int) -> list[tuple[bytes, int]]:
        """The sort key and the vid of the first ``count`` that a command ``list`` selects."""
        scope, labelled = Scope.unpack(command.scope), Scope(labels=requested_labels(command.labels))
        prefix = command.name + b"\0" if command.name else command.prefix
        found = self._candidates(scope, prefix, command.snapshots, command.after, labelled.labels.items())
        if command.tag:
            tagged = filter(None, map(self._live, self._state.vdis.tags.vids(command.tag) if command.snapshots else ()))
            found = (known for known in sorted(tagged, key=sort_key) if sort_key(known).startswith(prefix))
        first: list[tuple[bytes, int]] = []
        for known in found:
            key = sort_key(known) if command.snapshots else known.name + b"\0"
            wanted = (
                key > command.after and known.name.startswith(command.prefix) and not self._retained.is_retained(known)
            )
            if wanted and self.contains(scope, known.name) and self.contains(labelled, known.name):
                first.append((key, known.vid))
                if len(first) == count:
                    break
        return first

    async def _learn_names(self, vids: Sequence[int]) -> None:
        """Completes the table for those among these that a client has loaded, or a sheep of the original has made."""
        table = self._state.vdis
        unnamed = [vid for vid in vids if (known := self._live(vid)) is not None and not known.name]
        for vdi in await self.read(unnamed):
            table.learn(vdi.vid, vdi.header)

    async def _learn_tags(self) -> None:
        """Reads the tags that the table lacks: all of them after the start of this sheep, and then the new ones."""
        table = self._state.vdis
        unread = sorted(table.tags.unread)
        for start in range(0, len(unread), AT_ONCE):
            before = {vid: self._live(vid) for vid in unread[start : start + AT_ONCE] if vid in table.tags.unread}
            for vdi in await self.read([vid for vid, known in before.items() if known is not None]):
                if vdi.header.is_snapshot and vdi.header.create_time and self._live(vdi.vid) is before[vdi.vid]:
                    table.tags.learn(vdi.vid, vdi.header.tag)

    # ---- rows

    async def _rows_of_page(self, chosen: Sequence[tuple[bytes, int]], command: commands.List) -> dict[bytes, Fields]:
        """The rows by their sort keys, without those that were deleted or renamed meanwhile."""
        scope, snapshots = Scope.unpack(command.scope), command.snapshots
        by_vid: dict[int, Fields] = {}
        for start in range(0, len(chosen), ROWS_AT_ONCE):
            by_vid |= {
                row["vid"]: row for row in await self.rows([vid for _, vid in chosen[start : start + ROWS_AT_ONCE]])
            }
            await checkpoint()
        found = {}
        for key, vid in chosen:
            row, name = by_vid.get(vid), key.partition(b"\0")[0]
            if not snapshots and (row is None or row["snapshot"]):
                row = None
                with suppress(VdiNotFound):  # else a snapshot or rollback has given the volume a new vid
                    row = await self.describe(commands.Describe(name=name))
            if row is not None and row["name"] == name and self.contains(scope, name):
                found[key] = row
        return {key: row for key, row in found.items() if not is_hidden(scope, row["hyper"], row["size"])}

    async def read(self, vids: Sequence[int]) -> Sequence[ListedVdi]:
        """The headers of those that are not deleted. One whose inode is unavailable has no time of creation."""
        by_vid = await self._headers.read(vids) if vids else {}
        found = []
        for vid in vids:
            vdi = by_vid.get(vid)
            if vdi is None and (known := self._live(vid)) is not None:
                header = await self._header(known)
                vdi = None if header is None else ListedVdi(vid, header)
            if vdi is not None and vdi.header.name:
                found.append(vdi)
        return found

    async def _header(self, known: VdiState) -> InodeHeader | None:
        """``None`` while the volume is being made."""
        try:
            return await self._vdis.complete_header(known.vid)
        except SheepdogError as error:
            if error.result not in (Result.NO_OBJ, Result.EIO):
                raise
            return presumed(known)

    async def encryption(self, vdis: Sequence[ListedVdi]) -> dict[int, Header]:
        """The LUKS2 headers of those that are encrypted, by vid, as far as they can be read."""
        found: dict[int, Header] = {}

        async def read_header(vdi: ListedVdi) -> None:
            with suppress(SheepdogError):
                if (header := await self._contents().luks(vdi, quick=True)) is not None:
                    found[vdi.vid] = header

        await for_each(vdis, read_header, at_once=min(READS_MAX, len(vdis)))
        return found

    async def rows(self, vids: Sequence[int]) -> Sequence[Fields]:
        """The rows of those that still exist, and are not between two names or vids."""
        vdis = await self.read(vids)
        luks = await self.encryption(vdis)
        await self._identify([vdi.header for vdi in vdis])
        # no await from here on
        rows = [self._row(vdi, luks.get(vdi.vid)) for vdi in vdis if self._is_current(vdi.header)]
        return [row for row in rows if row["snapshot"] or IDENTITY in row["settings"]]

    def _is_current(self, header: InodeHeader) -> bool:
        self._state.vdis.learn(header.vdi_id, header)
        known = self._live(header.vdi_id)
        return known is not None and (known.name, known.snapshot) == (header.name, header.is_snapshot)

    async def _identify(self, headers: Sequence[InodeHeader]) -> None:
        """Gives the working volumes among these an id, if they have none."""

        def missing() -> Sequence[Change]:
            return [
                Change(IDENTITY, header.name, stable_id(header.vdi_id, header.create_time))
                for header in headers
                if not header.is_snapshot
                and header.name not in self._settings.of(IDENTITY)
                and self._is_current(header)
            ]

        if missing():
            async with self._vdis.sequencer.exclusive():
                await self._settings.change_in_batches(missing())
            await self._vdis.barrier.wait()

    def _row(self, vdi: ListedVdi, luks: Header | None) -> Fields:
        header, info = vdi.header, info_of(vdi.header)
        texts = (
            {} if header.is_snapshot else {subject: self._settings.text(subject, header.name) for subject in SUBJECTS}
        )
        return {
            "name": header.name, "tag": header.tag, "number": header.snap_id, "snapshot": header.is_snapshot,
            "vid": vdi.vid, "parent": header.parent_vdi_id, "identity": stable_id(vdi.vid, header.create_time),
            "since": info.since, "size": visible_bytes(header, luks), "object": info.object_bytes,
            "redundancy": info.copies, "hyper": header.is_hypervolume, "unavailable": not header.create_time,
            "volume": self._settings.text(IDENTITY, header.name) or "",
            "class": self._state.class_of(vdi.vid), "warning": self._unwritable(header),
            "own": None if vdi.own is None else vdi.own * info.object_bytes,
            "shared": None if vdi.shared is None else vdi.shared * info.object_bytes,
            "encrypted": luks is not None, "locked": luks is not None and not self._keys.can_open(luks.mark, info.name),
            "settings": {subject: text for subject, text in texts.items() if text is not None},
        }  # fmt: skip

    def _unwritable(self, header: InodeHeader) -> str:
        """Why the present zones do not take the volume's writes; empty if they do."""
        state, strict = self._state, ClusterFlag.STRICT in self._state.flags
        needed = header.nr_copies if strict else data_shards(header.copy_policy) if header.copy_policy else 0
        disk_class = state.class_of(header.vdi_id) if needed else ""
        zones = (state.ring.of_class(disk_class) if disk_class else state.ring).zones
        if zones >= needed:
            return ""
        return (
            f"writes fail until there are {plural(needed, 'zone')}, and there {'is' if zones == 1 else 'are'} {zones} "
            "now; start or add hosts, or choose less redundancy"
        )


def _in_all(lists: Sequence[Sequence[bytes]], prefix: bytes, start: bytes) -> Iterator[bytes]:
    """The names that all of the sorted lists have, in order and from ``start`` on."""
    shortest = min(lists, key=len)
    for at in range(bisect_left(shortest, max(prefix, start)), len(shortest)):
        if not (name := shortest[at]).startswith(prefix):
            return
        if all((found := bisect_left(names, name)) < len(names) and names[found] == name for names in lists):
            yield name


def is_hidden(scope: Scope, hyper: bool, size_bytes: int) -> bool:
    """Whether a volume is outside the scope although its name fits: accounts and buckets of S3 are no tenant's."""
    return scope.restricted and scope.names is None and is_object_store(hyper, size_bytes)


def requested_labels(text: str) -> dict[str, str]:
    """The field ``labels`` of a command.

    :raises InvalidParameters: it is invalid.
    """
    check_requested(Change(LABELS, b"", text or None))
    found = labels.unpack(text or None)
    if len(found) > labels.LABELS_MAX:
        raise InvalidParameters(f"a vdi has at most {labels.LABELS_MAX} labels")
    return found


def visible_bytes(header: InodeHeader, luks: Header | None) -> int:
    """The size that a guest sees."""
    return header.vdi_size if luks is None else luks.payload_bytes(header.vdi_size)


def _page(rows: dict[bytes, Fields], chosen: Sequence[tuple[bytes, int]], limit: int) -> Fields:
    """The rows that fit into one answer, and the sort key behind which the next page begins."""
    fitting: list[Fields] = []
    room, last = PAGE_BYTES_MAX, b""
    for key, row in rows.items():
        room -= len(cbor2.dumps(row))
        if room < 0:
            return {"rows": fitting, "next": last}
        fitting.append(row)
        last = key
    return {"rows": fitting, "next": chosen[limit - 1][0] if len(chosen) > limit else b""}
