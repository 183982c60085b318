"""Knows which files a thin node must have, so that a lost file does not pass for one that was never written.

The file ``manifest`` lists the write logs that may have entries. A log is on the list before its first entry is
acknowledged, and leaves it when the store has all its entries. The identity file names ``manifest`` and the other state
files that the node has had, and its last epoch. The other hosts notice when the identity file is lost too
(``cluster.generations``).
"""

from __future__ import annotations

import json
import logging
import os
import threading
from itertools import islice

from sheepdog.daemon.data.storage.identity_files import read_identity
from sheepdog.daemon.data.storage.state_logs import read_log
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.identity import ACCEPT_FILE, CRASHED, HostRecord
from sheepdog.errors import ConfigError
from sheepdog.file_reads import read_content
from sheepdog.toolkit.directories import is_file
from sheepdog.toolkit.file_access import inaccessible, is_inaccessible
from sheepdog.toolkit.records import read_records
from sheepdog.toolkit.reserve import Reserve
from sheepdog.toolkit.state_files import COPIES, keeps_copies, read_state_file, write_state_file

logger = logging.getLogger(__name__)

MANIFEST, RECOVERY_STATE, METADATA = "manifest", "recovery.state", "metadata"
ACTIVE_FILE, INTENTS_FILE, REMOVED_FILE = "recovery.active", "recovery.intents", "recovery.removed"
NOTES = (ACTIVE_FILE, INTENTS_FILE, REMOVED_FILE)  # about changes in flight, so they matter only after a crash
MARKS_HALF_BYTES = 8 * (1 + (1 << 16))  # of ``ACTIVE_FILE``: a count, and the oids
TAGGED_MARKS = f"{ACTIVE_FILE}:tagged"  # among the files of ``HostRecord``: no count is 0, unlike in release 1.5
JOURNAL_PLACE = "journal_place"  # among the logs, but without a record of its end

_changing = threading.Lock()  # both logs of a node share the file


def may_be_file(path: str) -> bool:
    """Whether the file belongs on record. An unreadable one does, or the next start would not miss it."""
    try:
        return is_file(path)
    except OSError:
        return True


def present_files(base: str) -> str:
    """The state files for ``HostRecord.files``. A classic node lists none: other programs may change its directory."""
    names = (MANIFEST, METADATA, RECOVERY_STATE, *NOTES) if keeps_copies(base) else ()
    present = [name for name in names if may_be_file(os.path.join(base, name))]
    return " ".join([*present, TAGGED_MARKS] if ACTIVE_FILE in present else present)


def _read_json(base: str, name: str) -> object:
    """``None`` if neither the file nor its copy is intact.

    :raises ConfigError: it is inaccessible.
    """
    try:
        return json.loads(read_state_file(base, name) or b"")
    except OSError as error:
        if is_inaccessible(error):
            raise inaccessible(error, error.filename or os.path.join(base, name)) from error
    except (ValueError, RecursionError):
        pass
    return None


def open_logs(base: str) -> dict[str, str] | None:
    """Maps the name of each log that may have entries to its directory; ``""`` is the base directory.

    Returns ``None`` if the list itself is lost, so that any log may have entries.

    :raises ConfigError: a file is inaccessible.
    """
    match _read_json(base, MANIFEST):
        case {"logs": dict(logs)}:
            return logs
    stored = read_identity(base)
    return None if stored is not None and MANIFEST in stored[0].files.split() else {}


def note_log(base: str, name: str, directory: str | None) -> None:
    """Records durably where the log is, in the form of ``open_logs``. ``None`` says that it has no entries.

    :raises OSError: the manifest may have its previous content.
    :raises ConfigError: as ``open_logs``.
    """
    with _changing:
        before = open_logs(base)
        logs = {one: place for one, place in {**(before or {}), name: directory}.items() if place is not None}
        if logs != before:
            Reserve(base).use(lambda: write_state_file(base, MANIFEST, json.dumps({"logs": logs}).encode()))


def note_journal_place(base: str, directory: str | None) -> None:
    """Records for ``dog store`` where the journal is, also on a classic node.

    ``None`` says that no directory outside the base directory has entries of the journal.
    """
    try:
        if directory is not None or JOURNAL_PLACE in (open_logs(base) or {}):
            note_log(base, JOURNAL_PLACE, directory)
    except (OSError, ConfigError) as error:
        logger.warning("cannot note in the manifest where the journal is: %s", error)


def _has_metadata(base: str) -> bool:
    return any(body for data in read_log(base, METADATA) for body, _ in islice(read_records(data), 1))


def _is_lost(path: str, *, is_tagged: bool) -> bool:
    try:
        if not (os.stat(path).st_size and is_file(path)) or (content := read_content(path)).unreadable:
            return True
        return is_tagged and not all(any(content.data[at : at + 8]) for at in (0, MARKS_HALF_BYTES))
    except OSError as error:
        if is_inaccessible(error):
            raise inaccessible(error, path) from error
        return True


def check_history(storedir: StoreDirectory, host: HostRecord, *, accepted: bool) -> bool:
    """Returns whether the node has forgotten which of its objects are current, so that none may count as such.

    :param accepted: the operator wants the directory to be used as it is.
    :raises ConfigError: it has lost what perhaps no other host knows, or a file is inaccessible.
    """
    base, files = storedir.base, host.files.split()
    anyway = f"To use it anyway: touch {base}/{ACCEPT_FILE}"
    forgotten = (epoch := storedir.latest_epoch()) < host.epoch
    if forgotten and not accepted:
        raise ConfigError(
            f"{base}/epoch has lost epoch {host.epoch}, and so has {base}/{COPIES}. If no other host was a member "
            f"then, the cluster would go back to older data. Put the file back, or copy it from a member. {anyway}"
        )
    if METADATA in files and not accepted and not _has_metadata(base):
        last = storedir.read_epoch(epoch)
        if last is not None and len(last.nodes) == 1:
            raise ConfigError(
                f"{base}/{METADATA} and its copy are lost, and no other host was a member of epoch {epoch}. Without "
                f"them, the cluster has older settings or none. Put the file back. {anyway}"
            )
    if RECOVERY_STATE in files and not isinstance(_read_json(base, RECOVERY_STATE), dict):
        logger.error(
            "%s/%s and its copy are lost; the node compares its objects with other hosts", base, RECOVERY_STATE
        )
        return True
    for name in NOTES if host.ending == CRASHED else ():
        if name in files and _is_lost(
            os.path.join(base, name), is_tagged=name == ACTIVE_FILE and TAGGED_MARKS in files
        ):
            logger.error("%s/%s is lost after a crash; the node compares its objects with other hosts", base, name)
            return True
    return forgotten


def is_only_storage_node(storedir: StoreDirectory) -> bool:
    """Whether the last epoch had no other node that stores objects."""
    last = storedir.read_epoch(storedir.latest_epoch())
    return last is None or sum(bool(node.vnodes) for node in last.nodes) < 2
