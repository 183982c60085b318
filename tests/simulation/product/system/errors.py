"""The errors of a disk that still works, as Linux reports them.

* A read stops before an unreadable page, and fails only if it begins there. A page that is not flushed is in the page
  cache, and always readable.
* A write of a part of an unreadable page fails too, because the kernel reads the rest first. A whole page heals it.
* A failed flush is reported once to each descriptor that is open. Its pages then count as clean although the disk may
  lack them, so the next flush succeeds. The old content returns when the page cache drops them.
"""

import errno

from .kernel import kernel
from .storage import PAGE, File, error


class Trouble:
    """While a file system has one, these fractions of the calls go wrong for the paths that it ``concerns``."""

    def __init__(self, concerns=lambda path: True, *, reads=0.0, short_reads=0.0, writes=0.0, flushes=0.0):
        self.concerns = concerns
        self.rates = {"reads": reads, "short_reads": short_reads, "writes": writes, "flushes": flushes}


def _strikes(opened, kind):
    troubles = [one for one in opened.inode.system.troubles if one.rates[kind] and one.concerns(opened.path)]
    return any(kernel.random.random() < one.rates[kind] for one in troubles)


def _fail(mark):
    kernel.marks[mark] += 1
    raise error(errno.EIO)


def readable(opened, offset, length, *, waits=True):
    """How many of these bytes a read gets."""
    file = opened.inode
    length = min(length, file.size - offset)
    if length <= 0 or not (file.unreadable or file.system.troubles):
        return length
    pages = range(offset // PAGE, -(-(offset + length) // PAGE))
    bad, mark = [page for page in file.unreadable if page in pages], "a read meets a bad sector"
    if not bad and _strikes(opened, "reads"):
        stored = [page for page in file.pages if page in pages and page not in file.history]
        bad, mark = kernel.random.sample(stored, min(1, len(stored))), "a read meets a passing error"
    if bad and min(bad) > pages[0]:
        kernel.marks["a read ends before an error"] += 1
        return min(bad) * PAGE - offset
    if bad and not waits:
        raise error(errno.EAGAIN)
    if bad:
        _fail(mark)
    if len(pages) > 1 and _strikes(opened, "short_reads"):
        kernel.marks["a read is short"] += 1
        return kernel.random.choice(pages[1:]) * PAGE - offset
    return length


def write(opened, offset, data, *, durable):
    file, end = opened.inode, offset + len(data)
    for page in (offset // PAGE, (end - 1) // PAGE) if file.unreadable and data else ():
        if page in file.unreadable and (offset > page * PAGE or end < min((page + 1) * PAGE, file.size)):
            _fail("a write to a part of a bad sector fails")
    if not file.system.troubles:
        file.write(offset, data, durable=durable)
    elif _strikes(opened, "writes"):
        file.write(offset, data[: kernel.random.choice((0, len(data) // 2 // PAGE * PAGE))])
        _fail("a write fails")
    elif durable and _strikes(opened, "flushes"):
        file.write(offset, data)
        _fail_flush(opened, range(offset // PAGE, -(-end // PAGE)))
    else:
        file.write(offset, data, durable=durable)


def flush(opened):
    file = opened.inode
    if opened.has_error:
        opened.has_error = False
        _fail("another descriptor learns of a failed flush")
    if isinstance(file, File) and file.history and _strikes(opened, "flushes"):
        _fail_flush(opened, list(file.history))
    file.flush()


def _fail_flush(opened, pages):
    file, chance = opened.inode, kernel.random
    share = chance.choice((0.5, 1.0))
    for page in pages:
        if page in file.history and chance.random() < share:
            file.unwritten[page] = file.history.pop(page)[0][2]
    if chance.random() < 0.5:
        file.evict()
    for other in kernel.descriptors.values():
        if other is not opened and getattr(other, "inode", None) is file:
            other.has_error = True
    _fail("a flush fails")
