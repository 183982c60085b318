"""Checks that recovery serves no outdated replica, keeps the acknowledged changes, and ends only when it is done."""

from sheepdog.daemon.control.admin.admin import Admin
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.state import SheepState
from sheepdog.model.ids import vid_of
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import LIVE

from ..system.kernel import kernel
from . import hooks

BUSY_S = 0.0005  # until the next look at a shard that a worker is changing


class Replicas:
    def __init__(self, watch):
        self._watch = watch
        self._dropped = set()
        hooks.after(SheepState, "install", lambda *_, **__: self._look_soon(watch.here()))
        hooks.when_set(Shards, "gate", lambda _: self._look_soon(watch.here()))
        hooks.after(PackDisk, "put", self._put)
        hooks.before(Admin, "announce_recovered", self._announced)

    def _put(self, _, name, layout, *__):
        running = self._watch.here()
        if name.epoch == LIVE and running.checked.get(name.oid) != (name.shard, layout and layout.serial):
            self._look_soon(running)
        if layout is None and name.epoch > LIVE and name.oid in self._watch.promises:
            self.check_kept(name.oid, f"{running.node.name} deletes a stale shard", without=(running.node, name))

    # ---- a replica that serves has every acknowledged change

    def _look_soon(self, running, delay_s=0):
        """When the running thread blocks, its node is in a state that a request can meet."""
        if running is not None and not running.is_due:
            running.is_due = True
            kernel.after(delay_s, hooks.judged, self._look, running)

    def _look(self, running):
        running.is_due = False
        if self._watch.running(running.node) is not running or not running.is_member or running.shards is None:
            running.checked.clear()
            return
        for oid in self._watch.promises:
            self._check(running, oid)

    def check_serving(self, change):
        for running in self._watch.members():
            self._check(running, change.oid, change.begin, change.end)

    def _check(self, running, oid, *changed):
        """Compares the whole shard when it begins to serve, and after that the ``changed`` range."""
        promises, state, known = self._watch.promises[oid], running.sheep.state, running.checked.pop(oid, None)
        if vid_of(oid) not in state.vdis.schemes or not promises.epoch:
            return
        if state.epoch < promises.epoch and not running.would_read(oid):  # the other nodes do not ask it
            return
        placement, key = running.key_of(oid)
        if key is None or not self._watch.is_sound(running.node) or running.shards.is_gated(key):
            return
        if (live := running.live(key)) is None:
            return
        version = key.index, live.layout.serial
        if version != known and running.shards.busy(key):
            self._look_soon(running, BUSY_S if not running.node.process.stopped else 1)
            return
        if version != known or changed:
            missed = promises.missed_by(live.read, placement, key.index, *(changed if version == known else ()))
            assert not missed, f"{running.node.name} serves {oid:016x} in epoch {state.epoch}, but lacks {missed}"
            kernel.marks["rule: a replica that serves is current"] += 1
        running.checked[oid] = version

    # ---- some replica keeps it

    def check_kept(self, oid, what, begin=0, end=1 << 62, *, without=None):
        """The disks of the cluster have enough shards to read the promised bytes.

        :param without: the node and the name of a version that does not count.
        """
        watch = self._watch
        views = [one for one in watch.members() if vid_of(oid) in one.sheep.state.vdis.schemes]
        if watch.world.damaged or not views or not watch.promises[oid].known(begin, end):
            return
        if not all(watch.is_needed(oid, one.sheep.state.vdis) for one in views):
            return
        for placement in {(one := view.key_of(oid)[0]).policy: one for view in views}.values():
            if self._can_read(oid, placement, watch.world.nodes(), begin, end, without=without):
                return
        raise AssertionError(f"{what}, but a power cut would lose acknowledged changes of {oid:016x}")

    def _can_read(self, oid, placement, nodes, *bounds, without=None, is_in_use=lambda *_: True):
        found = set()
        for node in nodes:
            for index, version in self._watch.holds(node, oid, placement, *bounds):
                if (node, version.name) != without and is_in_use(node, version):
                    found.add(index)
                if len(found) >= placement.scheme.shards_to_read:
                    return True
        return False

    # ---- the end of a recovery

    def _is_in_use(self, node, version):
        running = self._watch.running(node)
        return not running or any(disk.directory == version.disk.directory for disk in running.open_disks)

    def _announced(self, _, epoch):
        """The other nodes may delete their stale shards now."""
        watch, running = self._watch, self._watch.here()
        state = running.sheep.state
        if epoch != state.epoch or state.ring.vacancies.kept or running.shards is None or watch.world.damaged:
            return
        for oid, promises in watch.promises.items():
            if promises.epoch > epoch or not watch.is_needed(oid, state.vdis):
                continue
            placement, key = running.key_of(oid)
            # No member knows of an object whose nodes or disks are all absent.
            if key is not None and not running.shards.busy(key):
                stored = any(version.name.key == key for version in running.stored.versions(oid))
                nodes = [watch.node(one.id) for one in state.ring.storage]
                is_absent = not (stored or self._can_read(oid, placement, nodes, is_in_use=self._is_in_use))
                assert stored or is_absent, (
                    f"{running.node.name} has recovered epoch {epoch}, but a power cut would lose {oid:016x}"
                )
                kernel.marks["rule: a recovered node has its shards"] += 1
