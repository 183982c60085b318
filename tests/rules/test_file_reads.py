"""Linux reports a bad sector as a short read, so only ``sheepdog.file_reads`` may use calls that can return one."""

import re

from .test_code_rules import CHECKOUT, files

SHORT = re.compile(
    r"\bos\.(?:pread|preadv|readv|read|sendfile|copy_file_range)\b|\bfrom os import .*read|\bFileIO\b"
    r"|\.read1\(|\.raw\.read|\"r\+?b\+?\", buffering=0|\bmmap\.mmap\((?!-1)"
)
ALLOWED = {
    "core/src/sheepdog/file_reads.py": (4, "the functions that read on"),
    "core/src/sheepdog/daemon/data/runtime/loop_watch.py": (1, "a file of /proc"),
    "core/src/sheepdog/toolkit/filestore/io.py": (1, "direct I/O, which leaves a short read to the page cache"),
    "core/src/sheepdog/toolkit/linux.py": (2, "a cached read and a copy, whose callers go on with the rest"),
    "core/src/sheepdog/toolkit/net/file_ranges.py": (2, "sendfile, whose callers go on with the rest"),
    "tests/support/fakes/bad_sectors.py": (2, "it makes reads short"),
    "core/src/sheepdog/testing/kits/cluster_worker.py": (1, "a pipe"),
    "core/src/sheepdog/testing/kits/store_interface_checks.py": (3, "assertions about the bytes"),
    "cli/src/sheepdog_cli/dog/images/opening.py": (2, "streams, which are read until they give nothing"),
    "cli/src/sheepdog_cli/sheep/processes.py": (2, "pipes"),
    "cli/src/sheepdog_cli/sheep/start.py": (1, "a pipe"),
    "integrations/proxmox/src/sheepdog_proxmox/storage.py": (1, "a stream, which is read until it gives nothing"),
    "plugins/cluster_corosync/src/sheepdog_cluster_corosync/ring.py": (1, "a pipe"),
    "plugins/cluster_local/src/sheepdog_cluster_local/liveness.py": (1, "a file of /proc"),
    "plugins/store_packs/src/sheepdog_store_packs/kept_writes.py": (1, "a mapping of shared memory"),
}
"""How many such calls each file may have, and why they are safe."""


def test_no_read_can_be_short():
    """Use ``read_at`` or ``read_all``, which plugins find in ``file_io``, or a buffered file."""
    texts = {path: path.read_text(encoding="utf-8") for path in files(".py") if "src" in path.parts}
    counts = {str(path.relative_to(CHECKOUT)): len(SHORT.findall(text)) for path, text in texts.items()}

    assert counts["core/src/sheepdog/file_reads.py"]
    assert [path for path, count in counts.items() if count > ALLOWED.get(path, (0, ""))[0]] == []


def test_the_extensions_report_a_short_read():
    """Each read in C is compared with the length that was asked for; for io_uring, ``Ring._end`` does that."""
    reads = {
        path.name: count
        for path in files(".c", ".h")
        if (count := len(re.findall(r"\b(?:p?readv?2?\(|IORING_OP_READ)", path.read_text(encoding="utf-8"))))
    }

    assert reads == {"open_files.c": 2, "ring.c": 1}, "check that the new read handles a short count, and add it here"
