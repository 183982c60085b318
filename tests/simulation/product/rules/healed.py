"""Checks a healthy cluster: the shards of each object agree in content and reservation, and roughly in space."""

from sheepdog.model.ids import is_data, vid_of
from sheepdog_store_packs.layout import HOLE as NO_LAYER

from ..system.kernel import kernel
from ..system.storage import PAGE
from .ledger import HOLE

WASTED_BLOCKS_MAX = 32  # of one shard: zeros that it stores where the guest has never written, or has trimmed


class Healed:
    def __init__(self, watch):
        self._watch = watch

    def settle(self, moment):
        """The cluster has been healthy since that moment, so no change that had failed before can take effect now."""
        watch = self._watch
        for change, (request, running) in list(watch.unfinished.items()):
            if change.began < moment and (request is None or watch.running(running.node) is not running):
                change.ended = watch.now()
                del watch.unfinished[change]

    @property
    def is_quiet(self):
        """No node has a change in flight, knows of one that was interrupted, or recovers, as it does after a move."""
        watch = self._watch
        sheep, running = [one.sheep for one in watch.members()], filter(None, map(watch.running, watch.world.nodes()))
        if any(one.sheep and (one.sheep.gateway.in_flight or one.sheep.divergent.in_flight) for one in running):
            return False  # witnesses have guests too
        return len({one.state.epoch for one in sheep}) == 1 and not any(
            len(one.divergent.oids) or one.gateway.shards.changing() or not one.recovery.whole() for one in sheep
        )

    def check(self):
        """The cluster must be quiet."""
        watch, members = self._watch, self._watch.members()
        vdis = members[0].sheep.state.vdis
        for oid, promises in watch.promises.items():
            if not watch.is_needed(oid, vdis):
                continue
            shards = {}
            for running in members:
                placement, key = running.key_of(oid)
                if key is not None and watch.is_sound(running.node):
                    shards[running.node.name, key.index] = live = running.live(key)
                    assert live is not None, f"the cluster is healthy, but {running.node.name} lacks {oid:016x}"
            _check_content(oid, promises, placement, shards)
            for (name, index), live in shards.items() if is_data(oid) else ():
                what = f"the cluster is healthy, but {oid:016x} on {name}"
                if promises.is_reserved and vid_of(oid) not in vdis.snapshots:
                    _check_reserved(live, what)
                elif not promises.was_reserved:
                    _check_space(promises, placement, index, live, what)
        kernel.marks["rule: the replicas agree"] += 1


def _check_content(oid, promises, placement, shards):
    what, scheme = f"the cluster is healthy, but the shards of {oid:016x} differ", placement.scheme
    if placement.identical:
        contents = {name: live.read(0, promises.size) for (name, _), live in shards.items()}
        if len(set(contents.values())) > 1:
            at = next(at for at, some in enumerate(zip(*contents.values(), strict=True)) if len(set(some)) > 1)
            changes = [one.change.text for _, _, candidates in promises.ranges(at, at + 1) for one in candidates]
            raise AssertionError(f"{what} on {sorted(contents)} in byte {at}, after {' and '.join(changes)}")
    elif len(shards) > scheme.shards_to_read:
        parts = {index: live.read(0, placement.shard_bytes) for (_, index), live in sorted(shards.items())}
        sources = dict(sorted(parts.items())[: scheme.shards_to_read])
        for index in parts.keys() - sources.keys():
            assert bytes(scheme.rebuild(index, sources)) == parts[index], f"{what} from its parity {index}"


def _check_reserved(live, what):
    layout = live.layout
    assert layout.reserved and NO_LAYER not in layout.layers, f"{what} has lost its reservation"
    for layer in set(layout.layers):
        slot = layout.slots[layer]
        allocated = live.pack(slot).allocated >> (slot & 0xFFFFFFFF) // PAGE
        lacking = [block for block, its in enumerate(layout.layers) if its == layer and not allocated >> block & 1]
        assert not lacking, f"{what} is reserved, and has no space for block {lacking[0]}"
    kernel.marks["rule: a reservation lasts"] += 1


def _check_space(promises, placement, index, live, what):
    stripe, wasted = PAGE * (1 if index < 0 else placement.scheme.shards_to_read), 0
    for begin, end, candidates in promises.known():
        if all(one.content is HOLE for one in candidates):
            layers = live.layout.layers[-(-begin // stripe) : end // stripe]
            wasted += len(layers) - layers.count(NO_LAYER)
    assert wasted <= WASTED_BLOCKS_MAX, f"{what} stores {wasted} blocks of zeros that should be holes"
