"""Checks that a snapshot has no write in flight when its child is made, and gets none afterwards."""

from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.data.requests.client import LOCK_STANDS
from sheepdog.model.ids import is_data, vid_of

from ..system.kernel import kernel
from . import hooks


class Snapshots:
    def __init__(self, watch, acknowledgements):
        self._watch, self._acknowledgements = watch, acknowledgements
        real = ChildMaker.create_pending

        async def create_pending(maker, header, base, retired):
            """A task that has lost the lock may come this far after its node has rejoined, but must fail here."""
            if has_lock := (LOCK_STANDS.get() or (lambda: True))():
                hooks.judged(self._frozen, retired)
            pending = await real(maker, header, base, retired)
            hooks.judged(self._created, header, has_lock)
            return pending

        ChildMaker.create_pending = create_pending

    def _created(self, header, has_lock):
        assert has_lock, f"the inode of {header.vdi_id:x} is created by a task that has lost the lock"

    def _frozen(self, retired):
        watch, state = self._watch, self._watch.here().sheep.state
        if not retired or not state.serving:
            return
        members = {node.id.text for node in state.members}
        for change, (request, running) in watch.unfinished.items():
            is_member = watch.running(running.node) is running and running.node.address in members
            is_sent = request is not None and request.running and request.epoch >= state.epoch
            if is_member and is_sent and request.checked and is_data(change.oid) and vid_of(change.oid) == retired:
                raise AssertionError(f"the snapshot {retired:x} is taken during {change.text} to {change.oid:016x}")
        for write in () if watch.world.was_disturbed else self._acknowledgements.cached_writes(retired):
            self._acknowledgements.confirm(*write, "a snapshot is taken")
        kernel.marks["rule: a snapshot has no write in flight"] += 1
