"""Checks the spent vids of a healthy cluster: no volume needs one, and no node keeps its inode."""

from types import SimpleNamespace

from sheepdog.contracts.store import ShardKey
from sheepdog.model.ids import inode_oid, is_data, vid_of


def check_spent(world):
    watch = world.rules.watch

    def leftovers():
        members = watch.members()
        spent = {vid for one in members for vids in one.sheep.state.vdis.spent.ranges() for vid in vids}
        for running in members:
            table, name = running.sheep.state.vdis, running.node.name
            for vid in sorted(spent):
                if vid not in table.spent or vid not in table.deleted or table.get(vid) is not None:
                    yield f"{name} to know that vid={vid:x} is spent"
                if watch.is_sound(running.node) and running.live(ShardKey(inode_oid(vid))) is not None:
                    yield f"{name} to remove the inode of the spent vid={vid:x}"

    world.until(lambda: not any(leftovers()), lambda: ", ".join(leftovers()))
    for table in [running.sheep.state.vdis for running in watch.members()[:1]]:
        for oid in [oid for oid in watch.promises if is_data(oid) and vid_of(oid) in table.spent]:
            unspent = SimpleNamespace(schemes={*table.schemes, vid_of(oid)}, deleted=table.deleted)
            assert not watch.is_needed(oid, unspent), f"a volume names {oid:016x}, whose vid is spent"
