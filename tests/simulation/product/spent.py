"""Checks the spent vids of a healthy cluster: no volume needs one, no node keeps its inode, and none is overdue."""

from types import SimpleNamespace

from sheepdog.contracts.store import ShardKey
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import inode_oid, is_data, is_inode, vid_of


def check_spent(world):
    watch = world.rules.watch

    def leftovers():
        members = watch.members()
        spent = {vid for one in members for vids in one.sheep.state.vdis.spent.ranges() for vid in vids}
        if members and not world.damaged:
            yield from (f"vid={vid:x} to be spent" for vid in _unneeded(world, members[0].sheep.state.vdis))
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


def _unneeded(world, table):
    """The deleted vids that have a parent and no objects, and that give no volume its placement or its attributes."""
    watch, states = world.rules.watch, table.states()
    needed = {one.anchor for one in states} | {vdi_hash(one.name) for one in states if one.name}
    if vids := {one.vid for one in states if one.deleted and one.parent_vid} - needed:
        disks = [disk.refresh() for node in world.nodes() for disk in watch.stored(node).disks.values()]
        vids -= {vid_of(oid) for disk in disks for oid in disk.versions if not is_inode(oid)}
    return sorted(vids)
