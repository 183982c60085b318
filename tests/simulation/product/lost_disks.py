"""The faults of data disks that die or are pulled. They come back, late or early, or the operator replaces one."""

import errno
import os
import re

from sheepdog.daemon.data.storage.disk_watch import PROBES
from sheepdog.errors import RequestError
from sheepdog.toolkit.filestore.disk import LABEL_FILE
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import GivingUp

from . import limits
from .hosts import DISK_BYTES
from .plan import TWO_NODES
from .system.kernel import kernel, sleep
from .system.storage import Directory, File, FileSystem, error

SHORT_WAIT_S = 60


def _fail(*_, **__):
    raise error(errno.EIO)


class DeadFile(File):
    """What a descriptor leads to when its disk is gone."""

    read = write = flush = resize = punch = allocate = seek = _fail


class DeadDirectory(Directory):
    """The root of a file system that is still mounted, and fails every access."""

    entries = attributes = property(_fail, lambda *_: None)
    flush = _fail


class LostDisks:
    """A part of ``Faults``."""

    def _usable_disks(self, host):
        """A new node has no labels yet, and the second node of a host has its base directory on its disk."""
        has_any = host.joined and host.layout != TWO_NODES
        return [path for path in host.data_disks if has_any and (host, path) not in self.world.lost_disks]

    def _take_disk(self, host, path, *, at_once=False):
        """Returns the function that brings the disk back, or a blank one."""
        world, chance = self.world, self.random
        world.lost_disks.add((host, path))
        disk, hole, how = host.disks[path], FileSystem(host, DISK_BYTES), chance.choice(("dies", "is pulled"))

        def take_away():
            for one in kernel.descriptors.values():
                if getattr(getattr(one, "inode", None), "system", None) is disk:
                    dead = DeadFile(FileSystem(host, DISK_BYTES))
                    one.inode, dead.opened, one.inode.opened = dead, 1, one.inode.opened - 1
            host.disks[path], hole.is_mounted = hole, how == "dies"
            host.list_mounts()
            disk.root.cover = DeadDirectory(hole) if how == "dies" else hole.root

        def put_back(*, is_replaced=False):
            while disk.hangs:
                sleep(0.1)
            sleep(disk.flush_s[1])  # a flush that was under way has ended
            found = hole.root.entries.keys() - PROBES  # a power cut may interrupt a probe
            assert not found, f"{host.name} has written {found} into the empty mount point {path}"
            new = FileSystem(host, DISK_BYTES) if is_replaced else disk
            if any(isinstance(getattr(one, "inode", None), DeadFile) for one in kernel.descriptors.values()):
                new.device = FileSystem(host, DISK_BYTES).device  # an open file keeps the former number in use
            new.root.cover = None
            new.lose_power(chance.choice(world.plan.survivals))
            world.note(f"{host.name}:{path} {'is blank' if is_replaced else 'is back'}")
            host.disks[path] = new
            host.mount(path, new.root)
            host.list_mounts()
            if is_replaced:
                world.damaged.add(host.name)
                plug_again(world, host, path)
            world.lost_disks.remove((host, path))

        self._strike(host, f"{host.name}:{path} {how}", take_away, at_once=at_once)
        return put_back

    def lost_disk(self, host):
        if paths := self._usable_disks(host):
            self.world.lacks_files = True  # the disk may never come back
            put_back = self._take_disk(host, self.random.choice(paths))
            if self.random.random() < 0.4:
                self._last()
                self.power_cut(host)
            self._last()
            put_back(is_replaced=self.random.random() < 0.5)

    def _drop_disks(self, hosts):
        """Most of the hosts lose a disk, and a few all. Returns a function for each that brings it back intact."""
        world, chance, returns = self.world, self.random, []
        for host in hosts:
            paths = self._usable_disks(host)
            if paths and limits.may_expose(world, {host.name}, damage=False):
                world.exposed.add(host.name)
                for path in chance.sample(paths, chance.choice((0, 1, 1, 1, 1, 1, 1, len(paths)))):
                    if path in self._usable_disks(host):  # another fault may have taken it meanwhile
                        returns.append(self._take_disk(host, path))
        return returns

    def absent_disks(self, _):
        """Disks drop out on any number of hosts, however few failures the volumes tolerate, and return intact."""
        world, chance = self.world, self.random
        world.reckless, members = True, world.members()
        returns = self._drop_disks(chance.sample(members, chance.randint(1, len(members))))
        self._last()
        if chance.random() < 0.3:
            self.outage(members[0], may_be_late=False)
        for put_back in chance.sample(returns, len(returns)):
            self._last() if chance.random() < 0.5 else sleep(0.1)
            put_back()


def plug_again(world, host, path):
    """The operator erases the disk, and gives it to its node."""

    def attempt():
        if host.removed:
            return
        with world.commands._session(host) as session:
            response = session.call(Op.MD_PLUG, body=os.fsencode(path) + bytes(512), variant=GivingUp.FORCE.after(b""))
        # A node that has yet to notice the loss of the former disk also calls the path a duplicate.
        has_succeeded = b"duplicate path" in bytes(response.body) and host.disks[path].root.entries.keys() - PROBES
        if response.result and not has_succeeded:
            raise RequestError(bytes(response.body).decode(), result=response.result)

    world.commands.insist(f"plug {host.name}:{path} again", attempt)


def replace_damaged_disks(world, node):
    """A running node waits for a disk whose label is damaged, until the operator acts.

    If that disk has never got a shard, the node cannot tell it from a blank one.
    """
    said = "\n".join(node.errors)
    paths = set(re.findall(r"waits for the disk (\S+): it (?:has lost its label|is an old|belongs)", said))
    for path in re.findall(r"waits for the disk (\S+): it is empty", said):
        if not any(name.startswith(f"{path}/packs/") for name, _ in node.host.node_files()):
            paths.add(path)
    for path in sorted(paths):
        if (disk := (node.host, path)) not in world.lost_disks:  # the operator would plug its empty mount point
            node.errors.clear()
            world.lost_disks.add(disk)
            plug_again(world, *disk)
            world.lost_disks.remove(disk)


def replace_unreadable_disks(world, host):
    """A node that cannot read a label waits for the grace period, and for good if it has no other disk.

    The operator acts after the faults, unless that wait is short.
    """
    paths = [path for path in host.data_disks if (label := host.find(f"{path}/{LABEL_FILE}")) and label.unreadable]
    is_waiting = any("without disks" in node.status for node in host.nodes if node.process is not None)
    if is_waiting and (len(paths) == len(host.data_disks) or world.plan.grace_s > SHORT_WAIT_S):
        for path in paths:
            plug_again(world, host, path)
