"""Settings of the product that differ in the simulation, to make a seed cheap or a rare branch frequent."""

import hashlib
import random
import types
from functools import cache, partial

import pysyncobj.tcp_connection
import xxhash

from sheepdog import plugins
from sheepdog.daemon import process
from sheepdog.daemon.control.catalog import spending
from sheepdog.daemon.data.objects import resync_scheduler, volume_leases
from sheepdog.daemon.data.storage import upkeep
from sheepdog.daemon.edges import opening
from sheepdog.daemon.repair.scrub import scrub
from sheepdog.encryption import keyslots
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.net import tcp
from sheepdog_cluster_raft import driver, keyring, library, voting
from sheepdog_store_packs import databases, emptying, log, merging, reclaim

from .system.kernel import kernel

UNDO_OBJECTS = 2  # the least size of the log. As in a real node, a file takes the old and new bytes of any change


class NoCipher:
    """Raft's messages keep their time stamps, but are not encrypted."""

    def encrypt_at_time(self, data, time_s):
        return time_s.to_bytes(8, "big") + data

    def extract_timestamp(self, token):
        return int.from_bytes(token[:8], "big")

    def decrypt(self, token):
        return token[8:]


class QuickDigest:
    """Nodes compare replicas by SHA-1, which would take a sixth of a run."""

    def __init__(self, data=b"", **_):
        self._state = xxhash.xxh3_128(data)
        self.update = self._state.update

    def digest(self):
        return self._state.digest() + bytes(4)

    def hexdigest(self):
        return self.digest().hex()


class NoLoopWatch:
    def __enter__(self):
        """It would watch the real thread."""

    def __exit__(self, *_):
        pass


def _replace(owner, name, value):
    assert hasattr(owner, name), f"{owner} has no {name} any more"
    setattr(owner, name, value)


@cache
def _plugins(*kinds, real=plugins.list_plugins):
    return real(kinds)


def _marked_move(disk, members, source, real=reclaim.move):
    is_private = any(one.slots[layer] in source.slots for one in members.values() for layer in one.private)
    if moved := real(disk, members, source):
        what = "layers are merged" if len(source.slots) > 2 else "blocks leave a nearly empty pack"
        kernel.marks[f"{'private' if is_private else 'shared'} {what}"] += 1
    return moved


def prepare():
    """Does once what each start of a node would repeat."""
    _plugins("store")


def tune(plan):
    undo_bytes = max(plan.log_bytes, UNDO_OBJECTS * plan.object_bytes)
    _replace(opening, "SmallWriteLog", partial(opening.SmallWriteLog, size_bytes=undo_bytes))
    _replace(log, "LOG_BYTES", plan.log_bytes)
    _replace(library, "SyncObjConf", partial(library.SyncObjConf, logCompactionMinEntries=plan.raft_entries))
    _replace(resync_scheduler, "LONG_PERIOD_S", plan.period_s)
    _replace(spending, "DELAY_S", plan.period_s / 4)
    _replace(spending, "AGAIN_S", 10.0)
    if random.Random(f"leases {plan.seed}").random() < 0.8:  # volumes have few objects here
        for name, value in {"FORWARDED_MAX": 2, "PENALTY": 0, "SHARED": -8, "REVOKED_MAX": 2}.items():
            _replace(volume_leases, name, value)
    _replace(upkeep, "UPKEEP_S", plan.period_s)
    _replace(scrub, "CATCH_UP_S", 2 * plan.period_s)
    _replace(reclaim, "move", _marked_move)
    if plan.moves_blocks:
        _replace(merging, "LAYERS_MIN", 2)
        _replace(emptying, "TOLERATED", 0)
    _replace(databases, "VFS", "simulated")  # it too keeps locks and shared memory within a process
    _replace(driver, "BEATS", 4)
    _replace(voting, "HEARTBEATS", 3)
    _replace(keyring, "_fernet", lambda _, cipher=NoCipher(): cipher)  # noqa: B008  one is enough
    _replace(pysyncobj.tcp_connection, "zlib", types.SimpleNamespace(compress=lambda data, _: data, decompress=bytes))
    for name, value in {"ARGON2_PASSES": 1, "ARGON2_KIB": 8, "ARGON2_LANES": 1, "STRIPES": 8}.items():
        _replace(keyslots, name, value)
    _replace(hashlib, "sha1", QuickDigest)
    _replace(plugins, "list_plugins", lambda kinds: _plugins(*kinds))
    # These act on the real process and its memory.
    for name in ("keep_freed", "keep_started", "give_back"):
        _replace(process, name, lambda: None)
    _replace(process, "LoopWatch", NoLoopWatch)
    _replace(process, "MemoryWatch", NoLoopWatch)
    _replace(process, "shortages", lambda *_: [])
    _replace(process, "_name_drives", lambda _: None)
    _replace(tcp, "is_reserved", lambda _: False)
    _replace(tcp, "cut", lambda _: None)
    _replace(huge_pages._supply, "plenty", lambda: False)
