"""File systems in memory that remember what has not been flushed, and lose any part of it when the power fails.

* Each page of a file keeps its versions since the last flush. After a power cut it has any of them, or sectors of two.
* Changes of a file's size, holes and attributes survive in their order, but independently of other files.
* Changes of names survive in the order of their file system's journal, as with ext4 and XFS. A flush of a directory
  commits the journal up to its last change, and a flush of a file commits it up to the creation of that file.
"""

import errno
import itertools
import os
import stat

from .kernel import Waiters, kernel

PAGE, SECTOR = 4096, 512
ZEROS = bytes(PAGE)
TICK_NS = 4_000_000  # the resolution of file times
FLUSH_S = (0.0002, 0.002)
_changes = itertools.count(1)
_devices = itertools.count(os.makedev(8, 1))


def error(code, path=None):
    return OSError(code, os.strerror(code), path)


def _pages(begin, end):
    """The pages that a range of bytes touches, as a mask."""
    return (1 << -(-end // PAGE)) - (1 << begin // PAGE) if end > begin else 0


class FileSystem:
    """One disk.

    :param volatile: it is memory, which a power cut erases and no flush waits for.
    """

    def __init__(self, host, size_bytes, *, volatile=False):
        self.host, self.volatile = host, volatile
        self.device, self.inodes = next(_devices), itertools.count(2)
        self.total_pages, self.used_pages = size_bytes // PAGE, 0
        self.foreign_pages = 0  # another program has taken them
        self.is_mounted = True  # otherwise it stands for an empty mount point
        self.flush_s = FLUSH_S
        self.hangs = None
        """``"device"``: flushes wait. ``"frozen"``: all changes wait too."""
        self.responding = Waiters()
        self.troubles = []  # see ``errors``
        self.journal = []  # (number, directory, name, what the name led to before)
        self.root = Directory(self)

    @property
    def free_pages(self):
        return max(0, self.total_pages - self.used_pages - self.foreign_pages)

    def before_change(self):
        """Called by the thread that makes the change."""
        while self.hangs == "frozen":
            self.responding.wait()
        self.host.step()

    def wait_for_device(self):
        if not self.volatile:
            kernel.current.block(kernel.random.uniform(*self.flush_s))
            while self.hangs:
                self.responding.wait()

    def respond(self):
        self.hangs = None
        self.responding.wake_all()

    def name(self, *changes):
        """Each (directory, name, inode or None) takes effect, all of them in one step."""
        number, former = next(_changes), [directory.entries.get(name) for directory, name, _ in changes]
        for (directory, name, inode), before in zip(changes, former, strict=True):
            self.journal.append((number, directory, name, before))
            directory.put(name, inode)
            directory.touch()
            directory.journalled = number
            if inode is not None:
                inode.links += 1
                inode.journalled = inode.journalled or number
        for inode in filter(None, former):
            inode.links -= 1
            inode.release()

    def commit(self, number):
        if self.journal and self.journal[0][0] <= number:
            self.journal = [entry for entry in self.journal if entry[0] > number]

    def walk(self, directory=None, prefix=""):
        """The path and the inode of everything on this file system."""
        for name, inode in sorted((directory or self.root).entries.items()):
            if inode.system is self:
                yield f"{prefix}/{name}", inode
                if isinstance(inode, Directory):
                    yield from self.walk(inode, f"{prefix}/{name}")

    def sync(self):
        """Everything is durable at once."""
        self.journal = []
        for inode in (self.root, *(inode for _, inode in self.walk())):
            inode.flushed(next(_changes))

    def lose_power(self, survival):
        """:param survival: the probability that something unflushed has reached the disk."""
        chance = kernel.random
        if self.volatile:
            self.root.entries.clear()
        elif self.journal and chance.random() >= survival:
            first_lost = chance.choice(self.journal)[0] if survival else 0
            kernel.marks["a change of names is lost"] += 1
            for number, directory, name, before in reversed(self.journal):
                if number >= first_lost:
                    directory.put(name, before)
        found = [self.root, *(inode for _, inode in self.walk())]
        for inode in found:
            inode.links = 0
        for inode in found:
            inode.links += 1
            inode.lose_power(survival)
        self.used_pages = sum(inode.allocated.bit_count() for inode in dict.fromkeys(found))
        self.sync()


class Inode:
    kind = stat.S_IFSOCK
    size = allocated = 0
    cover = None  # of the root of a disk that is away: what system calls find in its place

    def __init__(self, system):
        self.system, self.number = system, next(system.inodes)
        self.links = self.opened = 0
        self.journalled = 0  # a flush commits the journal up to here
        self.attributes = {}
        self.locked_by = None
        self.flushes = 0
        self._undo = []  # (number, size, attributes) before each unflushed change of these
        self.touch()

    def touch(self):
        self.time_ns = int(self.system.host.time() * 1e9) // TICK_NS * TICK_NS

    def release(self):
        if not (self.links or self.opened):
            self.system.used_pages -= self.allocated.bit_count()
            self.allocated = 0

    def _note(self):
        self._undo.append((number := next(_changes), self.size, self.attributes))
        return number

    def set_attributes(self, attributes):
        self._note()
        self.attributes = attributes

    def flush(self):
        self.system.host.step()
        number, journalled = next(_changes), self.journalled
        self.system.wait_for_device()
        self.system.host.step()
        self.system.commit(journalled)
        self.flushed(number)

    def flushed(self, number):
        self.flushes += 1
        self._undo = [one for one in self._undo if one[0] > number]

    def lose_power(self, survival):
        """Returns the number of the first change of the size or the holes that is lost."""
        if not self._undo or kernel.random.random() < survival:
            return next(_changes)
        number, self.size, self.attributes = kernel.random.choice(self._undo) if survival else self._undo[0]
        return number


class Link(Inode):
    kind, target = stat.S_IFLNK, ""


class Directory(Inode):
    kind = stat.S_IFDIR

    def __init__(self, system):
        super().__init__(system)
        self.entries = {}

    def put(self, name, inode):
        if inode is None:
            self.entries.pop(name, None)
        else:
            self.entries[name] = inode


class File(Inode):
    kind = stat.S_IFREG

    def __init__(self, system):
        super().__init__(system)
        self.pages = {}
        self.history = {}  # page -> (number, whether it made a hole, content before) of each unflushed change
        self.unreadable = set()  # pages
        self.unwritten = {}  # page -> what the disk has instead, because a flush has failed

    def read(self, offset, length):
        length, first, at = min(length, self.size - offset), offset // PAGE, offset % PAGE
        if length <= 0:
            return b""
        if at + length <= PAGE:
            return self.pages.get(first, ZEROS)[at : at + length]
        get = self.pages.get
        return b"".join([get(page, ZEROS) for page in range(first, (offset + length - 1) // PAGE + 1)])[
            at : at + length
        ]

    @property
    def durable_size(self):
        return self._undo[0][1] if self._undo else self.size

    def read_durable(self):
        """The content that is left if a power cut loses all unflushed writes."""
        pages = self.pages | self.unwritten | {page: changes[0][2] for page, changes in self.history.items()}
        return b"".join(pages.get(page) or ZEROS for page in range(max(pages, default=-1) + 1))[: self.durable_size]

    def allocate(self, begin, end):
        if new := _pages(begin, end) & ~self.allocated:
            if new.bit_count() > self.system.free_pages:
                kernel.marks["a write finds the disk full"] += 1
                raise error(errno.ENOSPC)
            self.allocated |= new
            self.system.used_pages += new.bit_count()

    def write(self, offset, data, *, durable=False):
        """:param durable: as with O_DSYNC, which flushes no other pages."""
        self.system.before_change()
        end, number = offset + len(data), next(_changes)
        self.allocate(offset, end)
        if data and end > self.size:
            number, self.size = self._note(), end
        touched = range(offset // PAGE, -(-end // PAGE))
        for page in touched:
            before, start = self.pages.get(page), page * PAGE - offset
            part = data[max(start, 0) : start + PAGE]
            if len(part) < PAGE:
                at, former = max(-start, 0), before or ZEROS
                part = former[:at] + part + former[at + len(part) :]
            self._replace(page, part, number, hole=False)
        self.touch()
        if durable:
            self.system.wait_for_device()
            self.system.host.step()
            self.system.commit(self.journalled)
            self.flushed(number, touched)

    def _replace(self, page, content, number, *, hole):
        self.history.setdefault(page, []).append((number, hole, self.unwritten.pop(page, self.pages.get(page))))
        self.unreadable.discard(page)
        if content is None:
            del self.pages[page]
        else:
            self.pages[page] = content

    def resize(self, size):
        if size < self.size:
            self.punch(size, -(-self.size // PAGE) * PAGE)
        else:
            self._note()
        self.size = size
        self.touch()

    def punch(self, begin, end):
        number = self._note()
        for page in [page for page in self.pages if begin - PAGE < page * PAGE < end]:
            content, left, right = self.pages[page], max(begin - page * PAGE, 0), min(end - page * PAGE, PAGE)
            rest = None if right - left == PAGE else content[:left] + ZEROS[left:right] + content[right:]
            self._replace(page, rest, number, hole=True)
        freed = self.allocated & _pages(-(-begin // PAGE) * PAGE, end // PAGE * PAGE)
        self.allocated ^= freed
        self.system.used_pages -= freed.bit_count()
        self.touch()

    def seek(self, offset, *, data):
        """As SEEK_DATA or SEEK_HOLE."""
        page = offset // PAGE
        if data and page not in self.pages:
            page = min((one for one in self.pages if one > page), default=self.size)
        while not data and page in self.pages:
            page += 1
        if offset >= self.size or (data and page * PAGE >= self.size):
            raise error(errno.ENXIO)
        return min(max(offset, page * PAGE), self.size)

    def flushed(self, number, pages=None):
        super().flushed(number)
        for page in list(self.history if pages is None else pages):
            if later := [one for one in self.history.pop(page, ()) if one[0] > number]:
                self.history[page] = later

    def evict(self):
        """The page cache drops the pages of a failed flush."""
        for page, content in self.unwritten.items():
            kernel.marks["a page of a failed flush is lost"] += 1
            self.pages[page] = content or ZEROS
        self.unwritten = {}

    def lose_power(self, survival):
        self.evict()
        first_lost, chance = super().lose_power(survival), kernel.random
        for page, changes in self.history.items():
            versions = [*(before for _, _, before in changes), self.pages.pop(page, None)]
            holes = [(at, number) for at, (number, hole, _) in enumerate(changes) if hole]
            oldest = max((at + 1 for at, number in holes if number < first_lost), default=0)
            newest = min((at for at, number in holes if number >= first_lost), default=len(changes))
            possible = versions[oldest : newest + 1]
            content = possible[-1]
            if len(possible) > 1 and chance.random() >= survival:
                content = chance.choice(possible[:-1]) if survival else possible[0]
                kernel.marks["an unflushed page is lost"] += 1
                if survival and chance.random() < 0.3:
                    two = (content or ZEROS, possible[-1] or ZEROS)
                    content = b"".join(chance.choice(two)[at : at + SECTOR] for at in range(0, PAGE, SECTOR))
                    kernel.marks["a page is torn"] += content not in two
            if content is not None:
                self.pages[page] = content
        self.history, time_ns = {}, self.time_ns
        self.punch(self.size, max(self.size, (max(self.pages, default=0) + 1) * PAGE))
        self.time_ns = time_ns
        self.allocated &= _pages(0, self.size)
        for page in self.pages:
            self.allocated |= 1 << page
        return first_lost

    def flip_bit(self, offset):
        """The medium decays, and the page cache does not hide it."""
        page, at = divmod(offset, PAGE)
        content = bytearray(self.pages[page])
        content[at] ^= 1 << kernel.random.randrange(8)
        self.pages[page] = bytes(content)
