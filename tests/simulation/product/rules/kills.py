"""A node that is killed has the acknowledged writes of write-back volumes when it starts again in the same boot."""

from sheepdog.contracts.store import ShardKey
from sheepdog_store_packs.store import PackedStore

from ..hosts import Node
from ..system.kernel import kernel
from . import hooks


class Kills:
    def __init__(self, watch, acknowledgements):
        self._watch, self._acknowledgements = watch, acknowledgements
        self._held = {}  # by node: the boot of its host, and the changes with their data
        hooks.before(Node, "kill", self._killed)
        hooks.after(PackedStore, "__init__", self._opened)

    def _killed(self, node, **_):
        """Of the cached writes, those count that nothing has overwritten on this node."""
        running = self._watch.running(node)
        if not (running and running.is_member and node.host.powered):
            return
        held = []
        for change, _, _, placement in self._acknowledgements.cached_writes():
            is_replica = node in map(self._watch.node, placement.replica_nodes)
            if is_replica and change.epoch == running.sheep.state.epoch and _has(running, change):
                held.append(change)
        self._held[node] = node.host.boots, held

    def _opened(self, *_, **__):
        running = self._watch.here()
        boot, held = self._held.pop(running.node, (0, ()))
        if boot == running.node.host.boots and self._watch.is_sound(running.node):
            for change in held:
                assert _has(running, change), f"{running.node.name} was killed, and has lost {change.text}"
                kernel.marks["rule: a cached write outlives its process"] += 1


def _has(running, change):
    live = running.live(ShardKey(change.oid))
    return live is not None and live.read(change.begin, len(change.data)) == change.data
