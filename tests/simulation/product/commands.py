"""The operator, who uses the management API and the code of ``sheep init`` and ``sheep join`` from another machine.

A command about volumes is repeated until it succeeds. The cluster may refuse one about hosts.
"""

import os
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from functools import partial

import cbor2
from tests.support.verifying.history import NEVER

from sheepdog.client import admin, orders
from sheepdog.client.management import Client
from sheepdog.client.volume import VDI_STATE_VARIANT, Inode, Piece, Volume
from sheepdog.daemon.repair.scrub import scrub
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.management.errors import Unrestricted
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import DEGRADED_WRITES, ON, Change
from sheepdog.wire import extensions
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.cluster.formatting import make
from sheepdog_cli.dog.session import Quit, Session
from sheepdog_cli.dog.vdi import old_sheep
from sheepdog_cli.sheep.setup import driver, voters

from .absences import slow_logs
from .guests import Guest, Image, inherited, read_image
from .hosts import PORT, RAFT_PORT, SECRET, Machine
from .plan import (
    COMMANDS,
    DATA_DISK,
    ENCRYPTED,
    ORDINARY,
    PLAIN,
    PREALLOCATED,
    REDUNDANCIES,
    TWO_NODES,
    VOLUMES,
    WITNESS,
    WRITE_BACK,
    MiB,
)
from .system.kernel import Waiters, kernel, sleep

OBJECTS = 4  # of a new volume
HYPER_OBJECT_BYTES = 4 * MiB
VOLUMES_MAX, SNAPSHOTS_MAX, HOSTS_MAX = 3, 4, 8
PATIENCE_S = 20.0
ELSEWHERE = "10.0.0.200"  # no host of the cluster


class Operator:
    def __init__(self, world):
        self.world, self.random = world, world.random("operator")
        self._routes = world.random("routes")
        self.voters = ()
        self.draining = []
        self.wanted, self.asked = [], Waiters()

    def ask_for(self, names):
        """One of these commands is the next."""
        self.wanted[:] = [names]
        self.asked.wake_all()

    def command(self, names):
        """Gives one of these commands, if any applies."""
        for name in self.random.choices(names, [COMMANDS[name] for name in names], k=10):
            noted = len(self.world.history)
            self.world.burst(4)
            if getattr(self, name)() is not False and len(self.world.history) > noted:
                self.world.count("command", name)
                return

    # ---- talking to the cluster

    def call(self, method, *arguments, **options):
        addresses = [host.address for host in self.world.members() if host.name not in self.world.leaving]
        self._routes.shuffle(addresses)
        with Client(addresses, patience_s=PATIENCE_S) as client:
            return getattr(client, method)(*arguments, **options)

    def insist(self, what, attempt):
        """The result of the first attempt that succeeds."""
        errors = []

        def once():
            try:
                return [attempt()]
            except (SheepdogError, Quit) as error:
                self.world.log(f"{what}: {error!r}")
                errors.append(error)

        self.world.note(what)
        self.world.command_began.wake_all()
        (result,) = self.world.until(once, lambda: f"the command {what}: {errors[-1]!r}", pause_s=1.0)
        self.world.log(f"== done: {what}")
        return result

    def offer(self, what, method, *arguments, **options):
        """Returns whether the cluster has certainly accepted the command."""
        self.world.note(what)
        self.world.command_began.wake_all()
        try:
            self.call(method, *arguments, **options)
        except SheepdogError as error:
            self.world.note(f"{what}: {error}")
            return False
        return True

    def _session(self, host, index=0):
        def connect(address):
            stream = plain(address)
            stream.settimeout(2 * PATIENCE_S)
            return stream

        plain = Session(host.address, PORT).connect
        return closing(Session(host.address, PORT + index, connect))

    def _pick(self, things):
        return self.random.choice(things) if things else None

    # ---- volumes

    def _add_volume(self, image):
        self.world.volumes.append(image)
        for _ in range(self.random.choice((1, 2)) if len(self.world.volumes) == 1 and image.kind != WRITE_BACK else 1):
            Guest(self.world, image).burst(6)

    def create(self):
        plan = self.world.plan
        if len(self.world.volumes) >= VOLUMES_MAX:
            return
        kind = self.random.choice(VOLUMES) if self.world.volumes else plan.volume
        redundancy = self.random.choice(plan.redundancies) if self.world.volumes else plan.redundancies[0]
        if kind == WRITE_BACK and ":" in redundancy:
            kind = ORDINARY
        image = Image(f"v{next(self.world.numbers)}", OBJECTS * plan.object_bytes, kind=kind)
        options = {
            "redundancy": redundancy, "object_bytes": plan.object_bytes, "write_back": kind == WRITE_BACK,
            "passphrase": "secret" if kind == ENCRYPTED else None,
            "disk_class": "" if self.world.volumes else plan.disk_class,
        }  # fmt: skip
        made = self.insist(
            f"create {image.volume} {redundancy} {kind}",
            lambda: self.call("create_volume", image.volume, image.size_bytes, **options),
        )
        if kind == PREALLOCATED:
            self.insist(f"preallocate {image.volume}", lambda: self._preallocate(made.vid))
        self.world.count("volume", kind)
        self._add_volume(image)

    def create_empty(self):
        """Returns the name of a new volume that no guest and no other command uses."""
        name = f"v{next(self.world.numbers)}"
        self.insist(f"create {name}", lambda: self.call("create_volume", name, MiB))
        return name

    def create_hypervolume(self):
        """No other command uses it, because it cannot have snapshots."""
        image = Image(f"v{next(self.world.numbers)}", 2 * HYPER_OBJECT_BYTES, object_bytes=HYPER_OBJECT_BYTES)
        create = partial(self.call, "create_volume", image.volume, image.size_bytes, hyper=True)
        self.insist(f"create the hypervolume {image.volume}", create)
        return image

    def _preallocate(self, vid):
        """As ``dog vdi create -P``."""
        with self._session(self._routes.choice(self.world.members())) as session:
            disk = Volume(Inode.read(session.call, vid))
            for index in range(OBJECTS):
                disk.write_piece(Piece(index, 0, 0), b"")

    def snapshot(self):
        if len(self.world.snapshots) < SNAPSHOTS_MAX and (volume := self._pick(self.world.volumes)):
            image = Image(volume.volume, volume.size_bytes, f"s{next(self.world.numbers)}", volume.history)
            began = volume.history.now()
            with slow_logs(self._pick(self._storing()), 0.1) if self.random.random() < 0.5 else nullcontext():
                self.world.burst(8)
                sleep(self.random.uniform(0, 0.01))
                if self.random.random() < 0.4:
                    self._try_classic_snapshot(image)
                self.insist(f"snapshot {image.export}", lambda: self.call("take_snapshot", image.volume, image.tag))
            image.taken = began, volume.history.now()
            self.world.snapshots.append(image)
            self.world.burst(4)
            if self.random.random() < 0.5:
                read_image(self.world, image)

    def _try_classic_snapshot(self, image):
        """As QEMU's driver and earlier releases do it. The next command finds the snapshot, or takes it."""
        self.world.note(f"classic snapshot {image.export}")
        self.world.command_began.wake_all()
        with suppress(SheepdogError, Quit), self._session(self._routes.choice(self.world.members())) as session:
            inode = Inode.read(session.call, self.call("get_volume", image.volume).vid, header_only=True)
            old_sheep.snapshot(session, inode, image.tag.encode())
            kernel.marks["a classic snapshot"] += 1

    def clone(self):
        if len(self.world.volumes) < VOLUMES_MAX and (source := self._pick(self.world.snapshots)):
            name = f"v{next(self.world.numbers)}"
            reference = source.volume, source.tag
            self.insist(f"clone {source.export} as {name}", lambda: self.call("clone_snapshot", reference, name))
            read_image(self.world, source)
            self._add_volume(Image(name, source.size_bytes, history=inherited(self.world, source), is_clone=True))

    def _close(self, volume):
        self.world.volumes.remove(volume)
        for guest in list(volume.guests):
            guest.stop()

    def delete(self):
        if len(self.world.volumes) > 1:
            self._close(volume := self._pick(self.world.volumes))
            self.insist(f"delete {volume.volume}", lambda: self.call("delete_volume", volume.volume))

    def delete_snapshot(self):
        if image := self._pick(self.world.snapshots):
            self.world.snapshots.remove(image)
            self.insist(f"delete {image.export}", lambda: self.call("delete_snapshot", (image.volume, image.tag)))

    def expire(self):
        """As a schedule that keeps only its last snapshot, so that vids are spent during the faults."""
        if volume := self._pick(self.world.volumes):
            tags = [f"s{next(self.world.numbers)}" for _ in range(3)]
            for new, old in zip([*tags, None], [None, *tags], strict=True):
                if new:
                    self.insist(
                        f"snapshot {volume.volume}@{new}", partial(self.call, "take_snapshot", volume.volume, new)
                    )
                if old:
                    self.insist(
                        f"delete {volume.volume}@{old}", partial(self.call, "delete_snapshot", (volume.volume, old))
                    )
                if self.random.random() < 0.3:
                    self.world.burst(2)

    def resize(self):
        volume = self._pick(self.world.volumes)
        size_bytes = volume.size_bytes + self.world.plan.object_bytes
        self.insist(f"resize {volume.volume}", lambda: self.call("resize_volume", volume.volume, size_bytes))
        volume.size_bytes = size_bytes
        if len(volume.guests) < 2 and volume.kind != WRITE_BACK:
            Guest(self.world, volume).burst(6)  # only a new connection sees the size

    def roll_back(self):
        volumes = {volume.volume: volume for volume in self.world.volumes}
        if source := self._pick([one for one in self.world.snapshots if one.volume in volumes]):
            self._close(volumes[source.volume])

            def attempt():
                """The vid keeps an attempt without an answer from taking effect after the guests have started."""
                found = self.call("list_volumes")
                vid = next((volume.vid for volume in found if volume.name == source.volume), 0)
                self.call("roll_back", (source.volume, source.tag), vid=vid)

            self.insist(f"roll back to {source.export}", attempt)
            read_image(self.world, source)
            kind, history = volumes[source.volume].kind, inherited(self.world, source)
            self._add_volume(Image(source.volume, source.size_bytes, history=history, kind=kind))

    def move(self):
        """A move between two codes leads through two replicas, so there is none."""
        plan = self.world.plan
        if len(plan.redundancies) > 1 and not all(":" in one for one in plan.redundancies):
            volume, redundancy = self._pick(self.world.volumes), self._pick(plan.redundancies)
            self.offer(f"move {volume.volume} to {redundancy}", "move_volume", volume.volume, redundancy=redundancy)

    def move_to_class(self):
        if disk_class := self.world.plan.disk_class:
            volume, name = self._pick(self.world.volumes), self.random.choice((disk_class, "any"))
            self.offer(f"move {volume.volume} to the class {name}", "move_volume", volume.volume, disk_class=name)

    def flatten(self):
        """The volume is a clone, or becomes one."""
        if not any(volume.is_clone for volume in self.world.volumes):
            self.clone()
        if volume := self._pick([volume for volume in self.world.volumes if volume.is_clone]):
            self.offer(f"flatten {volume.volume}", "flatten_volume", volume.volume)

    def fence(self):
        """For a while, the volume is attached to a host that has none of its guests."""
        volume, now = self._pick(self.world.volumes), self.world.rules.now
        volume.restricted_until = NEVER
        self.insist(f"attach {volume.volume} elsewhere", lambda: self.call("attach", volume.volume, ELSEWHERE))
        volume.fenced = now()
        self.world.burst(4)
        sleep(self.random.choice((0.05, 1)))
        volume.fenced = NEVER

        def release():
            with suppress(Unrestricted):  # an earlier attempt has succeeded, and only its answer was lost
                self.call("detach", volume.volume, ELSEWHERE)
            self.call("unrestrict", volume.volume)

        self.insist(f"unrestrict {volume.volume}", release)
        volume.restricted_until = now()

    def alter_copies(self):
        """As ``dog vdi alter-copy``, which takes only a volume without relatives."""
        if {"2", "3"} <= set(self.world.plan.redundancies) and "move" not in self.world.plan.commands:
            volume, copies = self._pick(self.world.volumes), self.random.choice((2, 3))

            def attempt():
                with self._session(self._routes.choice(self.world.members())) as session:
                    inode = Inode.read(session.call, self.call("get_volume", volume.volume).vid, header_only=True)
                    if not (header := inode.header).parent_vdi_id:
                        inode.write_header(replace(header, nr_copies=copies))
                        variant = VDI_STATE_VARIANT.pack(0, header.vdi_id, copies, 0, 0, header.block_size_shift)
                        session.demand(Op.ALTER_VDI_COPY, None, variant=variant)

            self.insist(f"give {volume.volume} {copies} replicas", attempt)

    def compare(self):
        """A backup copies only the ranges that the cluster names, so two snapshots must be equal outside them."""
        if len(self.world.snapshots) < 2:
            self.snapshot()
        if len(self.world.snapshots) >= 2:
            new, old = images = self.random.sample(self.world.snapshots, 2)
            references = [(image.volume, image.tag) for image in images]
            ranges = self.insist(
                f"compare {new.export} with {old.export}", lambda: self.call("changed_blocks", *references)
            )
            for image in images:
                read_image(self.world, image)
            for begin in new.content.keys() & old.content.keys():
                wanted, patched = new.content[begin], bytearray(old.content[begin])
                for one in ranges:
                    part = slice(max(one.offset - begin, 0), max(one.offset + one.length - begin, 0))
                    patched[part] = bytes(len(wanted[part])) if one.zero else wanted[part]
                common = min(len(wanted), len(old.content[begin]))
                assert patched[:common] == wanted[:common], f"{new.export} has changed near {begin}, outside {ranges}"

    # ---- hosts

    def init(self):
        world = self.world
        host = Machine(world, 0, world.plan.hosts[0])
        world.hosts.append(host)
        host.configure(spec := driver.beginning(host.address, RAFT_PORT, SECRET))
        host.start()
        world.until(lambda: all("format" in node.status for node in host.nodes), "the first host")
        policy, flags = CopyPolicy.parse(world.plan.redundancies[0]), admin.FLAG_AUTO_VNODES | admin.FLAG_THIN
        with self._session(host) as session:
            make(session, store="packs", copies=policy.copies, policy=policy.policy, shift=0, flags=flags)
            if world.plan.degraded_writes:
                orders.change_settings(session.call, [Change(DEGRADED_WRITES, b"", ON)])
        host.configure(driver.lasting(spec))
        self.voters, host.joined = (f"{host.address}:{RAFT_PORT}",), True

    def add_hosts(self, layouts):
        """Several hosts join at once."""
        world, hosts = self.world, []
        for layout in layouts:
            world.hosts.append(host := Machine(world, len(world.hosts), layout))
            host.configure(driver.joining(f"raft:{','.join(self.voters)}", host.address, SECRET))
            host.start()
            hosts.append(host)
        nodes = [node for host in hosts for node in host.nodes]
        world.until(lambda: all(node.status.startswith("serving") for node in nodes), "the new hosts")
        self.balance(hosts[-1])
        for host in hosts:
            host.configure(driver.joining(f"raft:{','.join(self.voters)}", host.address, SECRET))
            host.joined = True

    def balance(self, host):
        def attempt():
            with self._session(host) as session:
                return voters.balance(session).voters

        self.voters = self.insist("balance the voters", attempt)
        self.world.voters = len(self.voters)

    def join(self):
        if len(self.world.hosts) < HOSTS_MAX:
            self.world.note(f"h{len(self.world.hosts)} joins")
            self.add_hosts([self.random.choice((PLAIN, DATA_DISK))])

    def _storing(self):
        return [host for host in self.world.members() if host.layout != WITNESS and host not in self.draining]

    def drain(self):
        """``finish`` removes the host."""
        needed = max(REDUNDANCIES[name][0] for name in self.world.plan.redundancies)
        if len(self._storing()) > max(needed, 3) and not self.draining:
            host, plan = self._pick(self._storing()), self.world.plan
            if sum(plan.class_of(one.number) == plan.disk_class for one in self._storing() if one is not host) < needed:
                return
            self.draining.append(host)
            self.offer(f"drain {host.name}", "drain_host", host.address)

    def remove(self):
        """Removes the host that is draining, or lets it store data again."""
        host = self.draining[0]
        if self.random.random() < 0.3:
            self.insist(f"cancel the drain of {host.name}", lambda: self.call("cancel_drain", host.address))
        else:
            self.insist(f"drain {host.name}", lambda: self.call("drain_host", host.address))
            self.world.leaving.add(host.name)
            self.world.count("command", "remove")
            self.insist(f"remove {host.name}", lambda: self._remove(host))
            host.removed = True
            host.cut_power(0)
            self.voters = tuple(voter for voter in self.voters if not voter.startswith(f"{host.address}:"))
            self.world.voters = len(self.voters)
        self.draining.remove(host)

    def _remove(self, host):
        """``force`` is for the guests, who move to other hosts."""
        states = self.call("node_states", host.address)
        if not all(state.drained or state.removed for state in states):
            raise TransportError("it is not drained yet")
        self.call("remove_host", host.address, force=True)

    def plug(self):
        if host := self._pick([host for host in self._storing() if host.layout != TWO_NODES and len(host.disks) < 4]):
            path = host.add_disk()
            self.world.note(f"plug {host.name}:{path}")
            with suppress(TransportError), self._session(host) as session:
                if session.call(Op.MD_PLUG, body=os.fsencode(path) + bytes(1)).result == Result.SUCCESS:
                    host.data_disks.append(path)

    def drain_disk(self):
        if host := self._pick([host for host in self._storing() if len(host.data_disks) > 1]):
            path = host.data_disks.pop(self.random.randrange(len(host.data_disks)))
            self.offer(f"drain {host.name}:{path}", "drain_disk", host.address, path)

    def maintenance(self):
        host = self._pick(self.world.members())
        self.offer(f"maintenance of {host.name}", "start_maintenance", host.address, 600)
        sleep(self.random.uniform(0, 5))
        self.insist(f"end the maintenance of {host.name}", lambda: self.call("end_maintenance", host.address))

    def scrub(self, nodes):
        """Runs a pass on these nodes, and returns their results."""

        def ask(node, what):
            with self._session(node.host, node.index) as session:
                variant = scrub.COMMAND.pack(what, 10_000)
                return cbor2.loads(session.demand(extensions.SCRUB, None, variant=variant, data_length=1 << 16).body)

        def finished(node):
            status = ask(node, scrub.STATUS)
            return None if status["running"] or status["repairing"] else status

        for node in nodes:
            self.insist(f"scrub {node.name}", lambda node=node: ask(node, scrub.START))
        sleep(0.1)
        kernel.marks["a scrub"] += 1
        return [self.world.until(lambda node=node: finished(node), f"the scrub of {node.name}", 0.3) for node in nodes]
