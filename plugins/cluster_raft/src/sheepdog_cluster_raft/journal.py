"""A voter's durable state: its log, its term and its vote, in one file that survives power loss.

The file is a sequence of frames. Each has the length and CRC-32 of its payload (4 bytes each, big-endian), and then the
payload, a CBOR array. Appends are buffered in memory until ``sync``, which runs before this server sends any vote or
acknowledgement (see ``transport``). No other server therefore relies on data that a crash can cut off, and a torn last
frame is dropped. The library's own journal is a memory map that it never flushes, which would lose acknowledged
entries.

The frames are followed by zeros: space that is allocated ahead, so that a full disk does not stop a voter (see
``files``). If the file cannot grow when half of that space is used, a snapshot replaces the entries early.

When the disk fails, ``sync`` returns False, and the server pauses until it succeeds. The bytes after the last valid
frame are erased at once, so no frame ever follows a torn one. The data of a failed flush may be lost even if the next
flush succeeds, so the whole file is rewritten from memory.

================================  =============================================================================
``[HEADER, version, address]``    the first frame; the directory belongs to that voter
``[ENTRY, index, term, command]`` appended
``[CUT, index]``                  entries from that index on were replaced by a leader's
``[CLEAR]``                       all entries were replaced by a snapshot
``[VOTE, term, candidate]``       the current term, and for whom we voted in it
================================  =============================================================================

The snapshot file has a frame of the same format, and another with the voters at that point. It is durable before the
entries that it replaces are deleted. A third file has one such frame with the cluster's initial voters.

The file ``latest`` is updated after the journal, without a flush. It reveals a log that is lost, truncated or outdated.
It has a header with the term and the index of the last entry, and the last committed voters. ``voting`` says what a
voter with such a log may do. An attribute of the parent directory repeats the file, and reveals an older copy of all.
"""

from __future__ import annotations

import logging
import os
import struct
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple, overload

import cbor2

from sheepdog.api import file_io, is_inaccessible, path_exists
from sheepdog_cluster_raft.files import VoterFiles, overwrite, write_at
from sheepdog_cluster_raft.library import Entry, Journal, MemoryJournal
from sheepdog_cluster_raft.voters import VoterLists, Voters

logger = logging.getLogger(__name__)

FILE_VERSION = 1
LATEST = "latest"
FRAME = struct.Struct(">II")
FRAME_BYTES_MAX = 64 << 20
RETRY_S = 0.5  # between attempts to write after a disk error
LENGTH_BYTES = 4  # the first field of a frame
SECTOR_BYTES = 512  # the most that a disk is known to write atomically
ENTRY_OVERHEAD_BYTES = 40  # the most that a frame adds to its command
VOTES_BYTES = 64 << 10  # stays free for votes in a journal that cannot grow


class JournalDamaged(Exception):
    """A file of the voter cannot be used. The message names the file and the fault."""


class Frame(IntEnum):
    HEADER = 1
    ENTRY = 2
    CUT = 3
    CLEAR = 4
    VOTE = 5
    SNAPSHOT = 6
    VOTERS = 7  # not in the journal
    EPOCHS = 8  # only in a snapshot


def pack(fields: list[Any]) -> bytes:  # Any: whatever CBOR encodes
    payload = cbor2.dumps(fields)
    return FRAME.pack(len(payload), zlib.crc32(payload)) + payload


def unpack(data: bytes, at: int) -> tuple[list[Any], int] | None:  # Any: as pack
    """The frame at ``at`` and its end offset, or None if there is no complete and valid frame."""
    if at + FRAME.size > len(data):
        return None
    length, crc = FRAME.unpack_from(data, at)
    payload = data[at + FRAME.size : at + FRAME.size + length]
    if not 0 < length <= FRAME_BYTES_MAX or len(payload) < length or zlib.crc32(payload) != crc:
        return None
    return cbor2.loads(payload), at + FRAME.size + length


def frames(data: bytes) -> Iterator[tuple[list[Any], int]]:  # Any: as pack
    """The valid frames at the beginning of ``data``, each with its end offset."""
    at = 0
    while (found := unpack(data, at)) is not None:
        at = found[1]
        yield found


def pack_snapshot(fields: list[Any], voters: Voters) -> bytes:  # Any: as pack
    return pack([Frame.SNAPSHOT, FILE_VERSION, *fields]) + pack_voters(voters)


def unpack_snapshot(data: bytes, name: str) -> tuple[list[Any], Voters | None]:  # Any: as pack
    """The arguments of ``pack_snapshot``. The voters are None in the snapshot of an older release.

    :raises JournalDamaged: ``data`` is not a valid snapshot.
    """
    found = unpack(data, 0)
    if found is None or found[0][:2] != [Frame.SNAPSHOT, FILE_VERSION]:
        raise JournalDamaged(f"{name} is damaged")
    return found[0][2:], unpack_voters(data, found[1])


def without_padding(data: bytes) -> bytes:
    return data[: max((end for _, end in frames(data)), default=0)]


def pack_voters(voters: Voters) -> bytes:
    return pack([Frame.VOTERS, voters.index, list(voters.addresses)])


def unpack_voters(data: bytes, at: int) -> Voters | None:
    found = unpack(data, at)
    if found is None or found[0][0] != Frame.VOTERS:
        return None
    return Voters(found[0][1], tuple(found[0][2]))


def _read(path: Path) -> bytes:
    """The content of a file of frames. An unreadable block counts as zeros if it lies behind all frames."""
    try:
        content = file_io.read_content(path)
    except OSError as error:
        if is_inaccessible(error):
            raise
        raise JournalDamaged(f"{path} cannot be read: {error.strerror}") from error
    data = bytes(content.data)
    if content.unreadable:
        end = len(without_padding(data))
        length = FRAME.unpack_from(data, end)[0] if end + FRAME.size <= len(data) else 0
        if content.lacks(0, end + 2 * FRAME.size + length):
            raise JournalDamaged(f"{path} has blocks that cannot be read; start again if the disk recovers")
    return data


class FollowersJournal(MemoryJournal):  # type: ignore[misc]  # the library is not typed
    """The in-memory log of a follower, which also tracks the lists of voters."""

    def __init__(self, voters: Sequence[str], entries: Sequence[Entry] = (), snapshot: bytes | None = None) -> None:
        super().__init__()
        self.snapshot = snapshot
        self.lists = VoterLists(Voters(0, tuple(voters)))
        for entry in entries:
            self.add(*entry)

    def store_snapshot(self, snapshot: bytes) -> None:
        self.snapshot = without_padding(snapshot)

    def add(self, command: bytes, idx: int, term: int) -> None:
        super().add(command, idx, term)
        self.lists.added(bytes(command), idx)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        if entryFrom < len(self):
            self.lists.cut(self[entryFrom][1])
        super().deleteEntriesFrom(entryFrom)

    def clear(self) -> None:
        super().clear()
        self.lists.restart(self.lists.first)


class DurableJournal(Journal):
    """The log of one voter, in ``directory/journal``.

    :param voters: the cluster's initial voters, used if the directory has none.
    :param reading: open the journal read-only.
    :raises JournalDamaged: the files cannot be used, or belong to another voter.
    :raises OSError: the files cannot be written.
    """

    trouble: str | None = None
    """Why the last ``sync`` failed; None if it did not."""
    snapshot: bytes | None = None
    """The content of the snapshot file, if there is one."""

    def __init__(self, directory: Path, address: str, voters: Sequence[str] = (), *, reading: bool = False) -> None:
        self._files = VoterFiles(directory)
        self._address = address
        self._path = self._files.journal.path
        self._snapshot = self._files.snapshot.path
        self._entries: list[Entry] = []
        self._term = 0
        self._vote: str | None = None
        self._pending: list[bytes] = []
        self._file: int | None = None
        self._end = 0  # the end of the data that is durable in the file
        self._must_rewrite = False  # the file must be rewritten from memory
        self._torn_end = 0  # the file has only zeros after this offset
        self._retry_s = 0.0
        self._reserve_s = 0.0  # when to ask again for space that the disk refused
        self.lists = VoterLists(self._first_voters(voters, reading))
        self.latest = Latest.read(directory, address)
        self.lists.known = None if self.latest is None else self.latest.voters
        if path_exists(self._path):
            self._load()
        self._match_snapshot()
        if reading:
            return
        if self._end:
            self._open()
            self._erase_tail()
        else:
            self._rewrite()
        self._reserve()

    # -- files --------------------------------------------------------------------------------------------------

    def _first_voters(self, voters: Sequence[str], reading: bool) -> Voters:
        path = self._files.voters.path
        found = None
        with suppress(OSError, JournalDamaged):
            found = unpack_voters(_read(path), 0)
        if found is None:
            found = Voters(0, tuple(voters))
            if voters and not reading:
                self._files.voters.replace(pack_voters(found))
        return found

    def _load(self) -> None:
        data = _read(self._path)
        at = 0
        for fields, at in frames(data):
            try:
                self._replay(fields)
            except (TypeError, ValueError, IndexError) as error:
                raise JournalDamaged(f"{self._path} is damaged before byte {at}: {error}") from error
        if at == 0 and data:
            raise JournalDamaged(f"{self._path} was not written by this driver")
        if at + FRAME.size <= len(data):
            # No valid frame follows a torn append. Entries after this point were acknowledged, so this is damage.
            (length, _) = FRAME.unpack_from(data, at)
            if unpack(data, at + FRAME.size + length) is not None:
                raise JournalDamaged(f"{self._path} is damaged at byte {at}")
        self._end, self._torn_end = at, len(data.rstrip(b"\0"))

    def _replay(self, fields: list[Any]) -> None:  # Any: as pack
        kind, *rest = fields
        match kind:
            case Frame.HEADER:
                version, address = rest
                if version != FILE_VERSION:
                    raise JournalDamaged(f"{self._path} has format {version}; this release supports {FILE_VERSION}")
                if address != self._address:
                    raise JournalDamaged(f"{self._path} belongs to the voter {address}, not to {self._address}")
            case Frame.ENTRY:
                index, term, command = rest
                if self._entries and index != self._entries[-1][1] + 1:
                    raise ValueError(f"entry {index} follows {self._entries[-1][1]}")
                self._entries.append((command, index, term))
                self.lists.added(command, index)
            case Frame.CUT:
                del self._entries[rest[0] - self._entries[0][1] :]
                self.lists.cut(rest[0])
            case Frame.CLEAR:
                self._entries.clear()
                self.lists.restart(self.lists.first)
            case Frame.VOTE:
                self._term, self._vote = rest
            case _:
                raise ValueError(f"a frame of kind {kind}")

    def _match_snapshot(self) -> None:
        """Drops the entries that the snapshot replaces, in case a crash came between the two steps of a compaction.

        Otherwise the library would drop the whole log, including acknowledged entries.
        """
        if not path_exists(self._snapshot):
            if self._entries and self._entries[0][1] != 1:
                raise JournalDamaged(f"{self._path} begins at entry {self._entries[0][1]}, but its snapshot is missing")
            return
        self.snapshot = without_padding(data := _read(self._snapshot))
        (before, last, *_), voters = unpack_snapshot(self.snapshot, str(self._snapshot))
        if voters is not None:
            self.lists.first = voters
        elif data[len(self.snapshot) :].strip(b"\0"):
            # With the initial list in its place, the cluster's first voter would lead a second group by itself.
            raise JournalDamaged(f"{self._snapshot} has a damaged list of voters")
        at = before[1] - self._entries[0][1] if self._entries else 0
        if self._entries and at < 0:
            raise JournalDamaged(f"{self._snapshot} ends at entry {last[1]}, before the log begins")
        if [list(entry) for entry in self._entries[at : at + 2]] == [before, last]:
            del self._entries[:at]

    def _rewrite(self) -> None:
        """Replaces the content of the file with the state in memory.

        :raises OSError: the file may still have its old content.
        """
        self._must_rewrite = True
        packed = [pack([Frame.HEADER, FILE_VERSION, self._address]), pack([Frame.VOTE, self._term, self._vote])]
        packed += [pack([Frame.ENTRY, index, term, command]) for command, index, term in self._entries]
        data = b"".join(packed)
        self._files.journal.replace(data)
        self._open()
        self._pending.clear()
        self._end = self._torn_end = len(data)
        self._must_rewrite = False

    def _open(self) -> None:
        file = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)  # first: ``sync`` succeeds on a closed journal
        self._close()
        self._file = file

    def _close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def _erase_tail(self) -> None:
        """Overwrites everything after the last valid frame with zeros. Truncating would free the allocated space."""
        assert self._file is not None, "the journal is not open"
        torn_end = min(self._torn_end, os.fstat(self._file).st_size)
        write_at(self._file, bytes(max(0, torn_end - self._end)), self._end)
        os.fdatasync(self._file)

    def _append(self) -> None:
        """Writes the pending frames to the file and flushes them.

        :raises OSError: a part of them may have been written.
        """
        assert self._file is not None, "the journal is not open"
        data = b"".join(self._pending)
        self._torn_end = self._end + len(data)
        if any(len(frame) > SECTOR_BYTES for frame in self._pending[:-1]):
            # Power loss could leave a hole in a long frame and keep the next one, which would look like damage to
            # acknowledged entries. The first length is written last, because a reader stops where it is zero.
            write_at(self._file, data[LENGTH_BYTES:], self._end + LENGTH_BYTES)
            os.fdatasync(self._file)
            write_at(self._file, data[:LENGTH_BYTES], self._end)
        else:
            write_at(self._file, data, self._end)
        os.fdatasync(self._file)
        self._end += len(data)
        self._pending.clear()

    def _reserve(self) -> None:
        """Keeps space allocated ahead. While the disk refuses, it is asked again from time to time."""
        if time.monotonic() >= self._reserve_s and not (
            self._files.journal.reserve(self._end) and self._files.reserve()
        ):
            self._reserve_s = time.monotonic() + RETRY_S

    @property
    def is_cramped(self) -> bool:
        """The file is half used and cannot grow, so a snapshot should replace its entries now."""
        file = self._files.journal
        return self._end >= file.ahead_bytes and not file.is_reserved(self._end)

    def takes(self, entries: Sequence[Entry]) -> bool:
        """Whether these entries can be appended before the next snapshot."""
        if not self.is_cramped or self._file is None:
            return True
        needed = sum(len(command) + ENTRY_OVERHEAD_BYTES for command, _, _ in entries)
        return self._end + needed + VOTES_BYTES <= os.fstat(self._file).st_size

    def store_snapshot(self, snapshot: bytes) -> None:
        """Stores the snapshot durably, or raises ``OSError``."""
        snapshot = without_padding(snapshot)
        self._files.snapshot.replace(snapshot)
        self.snapshot = snapshot

    def sync(self) -> bool:
        """Returns whether all changes so far are durable. After a failure it tries again every ``RETRY_S``."""
        if self._file is None:
            return True
        if not (self._pending or self._must_rewrite):
            if self.is_cramped:
                self._reserve()
            return True
        now_s = time.monotonic()
        if now_s < self._retry_s:
            return False
        try:
            if self._must_rewrite:
                self._rewrite()
            else:
                self._append()
        except OSError as error:
            self._retry_s = now_s + RETRY_S
            self._must_rewrite = True
            with suppress(OSError):
                self._erase_tail()
            if self.trouble is None:
                logger.error(
                    "cannot write %s: %s; this voter stops responding until it can, and the others continue if they "
                    "are a majority",
                    self._path,
                    error.strerror,
                )
            self.trouble = f"cannot write {self._path}: {error.strerror}"
            return False
        if self.trouble is not None:
            logger.info("%s is writable again; nothing that this voter acknowledged was lost", self._path)
            self.trouble, self._retry_s = None, 0.0
        self._reserve()
        return True

    @classmethod
    def hand_over(
        cls, directory: Path, address: str, entries: Sequence[Entry], snapshot: bytes | None, term: int, voters: Voters
    ) -> None:
        """Creates the log of the voter at this address from these entries. A vote that it has stored stays valid.

        :param term: the term in which the server received the entries as a follower.
        :param voters: the list that applied before the first entry.
        :raises JournalDamaged: the files in the directory cannot be used.
        """
        files = VoterFiles(directory)
        if snapshot is not None:
            files.snapshot.replace(snapshot)
        files.voters.replace(pack_voters(voters))
        journal = cls(directory, address)
        if term > journal._term:
            journal._term, journal._vote = term, None
        journal._entries = list(entries)
        journal._rewrite()
        journal._close()

    # -- the library's interface --------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        command = bytes(command)
        self.lists.added(command, idx)
        self._entries.append((command, idx, term))
        self._pending.append(pack([Frame.ENTRY, idx, term, command]))

    def clear(self) -> None:
        self.lists.restart(self.lists.first)
        self._entries.clear()
        self._pending.append(pack([Frame.CLEAR]))

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        if entryFrom < len(self._entries):
            self._pending.append(pack([Frame.CUT, self._entries[entryFrom][1]]))
            self.lists.cut(self._entries[entryFrom][1])
            del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:
        del self._entries[:entryTo]
        self._must_rewrite = True  # at the next ``sync``

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        self._term, self._vote = term, votedForNodeId
        self._pending.append(pack([Frame.VOTE, term, votedForNodeId]))

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Stores nothing, because the next leader knows what is committed."""

    def getRaftCommitIndex(self) -> int:
        return 1

    def close(self) -> None:
        self.sync()
        self._close()


class Latest(NamedTuple):
    """The content of the file ``latest``, which records how far a voter's log has reached.

    :param voters: the last committed list.
    :param end: the term and the index of the last durable entry.
    """

    voters: Voters
    end: tuple[int, int]

    def write(self, directory: str, address: str, *, flush: bool = False) -> bool:
        """Returns whether the file is written. A power loss without ``flush`` leaves the record older or missing."""
        data = pack([Frame.HEADER, FILE_VERSION, address, *self.end]) + pack_voters(self.voters)
        parent, attribute = _attribute_of(Path(directory))
        with suppress(OSError):  # first, or one of a former cluster could outlast a power loss beside the new file
            os.setxattr(parent, attribute, data)
            if flush:
                file_io.sync_directory(str(parent))
        with suppress(OSError):
            overwrite(Path(directory) / LATEST, data, flush=flush)
            return True
        return False

    @staticmethod
    def is_stored(directory: Path) -> bool:
        """Whether the directory has an intact ``latest`` file, of any voter."""
        with suppress(OSError):
            return len(list(frames((directory / LATEST).read_bytes()))) > 1
        return False

    @classmethod
    def read(cls, directory: Path, address: str) -> Latest | None:
        """The attribute counts if it is ahead of the file, because the whole directory is an older copy then."""
        found = repeated = None
        with suppress(OSError):
            found = cls._unpack((directory / LATEST).read_bytes(), address)
            repeated = cls._unpack(os.getxattr(*_attribute_of(directory)), address)
        return repeated if found and repeated and repeated.end > found.end else found

    @classmethod
    def _unpack(cls, data: bytes, address: str) -> Latest | None:
        match unpack(data, 0):
            case ([Frame.HEADER, version, owner, term, index], at) if (version, owner) == (FILE_VERSION, address):
                voters = unpack_voters(data, at)
                return None if voters is None else cls(voters, (term, index))
        return None


def _attribute_of(directory: Path) -> tuple[Path, str]:
    """The place and the name of the extended attribute that repeats ``latest``."""
    return directory.parent, f"user.sheepdog.{directory.name}.{LATEST}"


def stored_voters(directory: str | None, address: str | None) -> Voters | None:
    """The newest list of voters in this directory, or None if it has none or belongs to another address."""
    if directory is None or address is None:
        return None
    latest = Latest.read(Path(directory), address)
    found = [] if latest is None else [latest.voters]
    if path_exists(Path(directory) / "journal"):
        with suppress(JournalDamaged, OSError):  # the server reports the fault when it opens the journal
            found.insert(0, DurableJournal(Path(directory), address, reading=True).lists.newest)
    return max((one for one in found if one.addresses), key=lambda one: one.index, default=None)


def lacks_entries(directory: str | None, address: str | None) -> bool:
    """Whether the log in this directory ends before ``latest`` says, and has other voters (``VotingLog.abstains``)."""
    if directory is None or address is None:
        return False
    try:
        journal = DurableJournal(Path(directory), address, reading=True)
    except JournalDamaged, OSError:
        return True
    _, index, term = journal[-1] if journal else (b"", 0, 0)
    latest = journal.latest
    if latest is None or address not in latest.voters.addresses:
        return False
    return (term, index) < latest.end and len(latest.voters.addresses) > 1
