"""Checks that a disk that has missed a time comes back with stale shards only (docs/internals/disk-identity.md).

The store keeps the newer of two live versions, so an old one would serve only in rare cases.
"""

from sheepdog.daemon.edges.opening import LocalStores
from sheepdog_store_packs.layout import LIVE

from ..system.kernel import kernel
from . import hooks


class ReturningDisks:
    def __init__(self, watch):
        self._watch = watch
        self._absent = {}  # by ``StoredDisk``, its live shards when its node has first opened the store without it
        hooks.after(LocalStores, "__init__", self._opened)

    def _opened(self, stores, *_, **__):
        running = self._watch.here()
        if not self._watch.is_sound(running.node) or not (paths := stores.first.weights()):
            return
        for directory, disk in running.stored.disks.items():
            if directory.removesuffix("/packs") not in paths:
                self._absent[disk] = self._absent.get(disk) or _live(disk)
            elif former := self._absent.pop(disk, None):
                old = sorted(oid for oid, *_ in former & _live(disk))
                assert not old, f"{running.node.name} uses {directory} again, and {old[0]:016x} is still live there"
                kernel.marks["rule: a returning disk is stale"] += 1


def _live(disk):
    return {(*name, layout.serial) for name, layout in disk.refresh().layouts.items() if name.epoch == LIVE}
