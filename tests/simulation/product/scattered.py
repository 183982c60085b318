"""Damage to every shard of an object, each in another block. No shard is whole then, and no block is lost."""

from sheepdog.model.ids import is_data
from sheepdog_store_packs.layout import HOLE

from .system.storage import PAGE


def scatter(world, chance):
    """Strikes a healthy cluster without other damage, whose guests have stopped."""
    watch = world.rules.watch
    members = watch.members()
    vdis = members[0].sheep.state.vdis
    oids = [oid for oid in watch.promises if is_data(oid) and watch.is_needed(oid, vdis)]
    for disk in [disk for host in world.hosts for disk in host.disks.values()]:
        disk.sync()
    world.damaged |= {host.name for host in world.hosts}
    used = set()  # the objects of a family share blocks
    for oid in chance.sample(oids, min(len(oids), 2)):
        for running in members:
            if (key := running.key_of(oid)[1]) is None or (live := running.live(key)) is None:
                continue
            layout = live.layout
            if blocks := [at for at, layer in enumerate(layout.layers) if layer != HOLE and at not in used]:
                used.add(block := chance.choice(blocks))
                slot = layout.slots[layout.layers[block]]
                file, page = live.pack(slot), (slot & 0xFFFFFFFF) // PAGE + block
                world.note(f"block {block} of {oid:016x} is bad on {running.node.name}")
                if chance.random() < 0.5 or page not in file.pages:
                    file.unreadable.add(page)
                else:
                    file.flip_bit(page * PAGE + chance.randrange(PAGE))
