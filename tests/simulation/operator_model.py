"""An operator who gives commands in any order and does not wait for their work, on a cluster with real stores.

Every redundancy here survives the loss of one host. A fault on top of another one *excuses* the cluster from serving
until the hosts are back. A host that the cluster has agreed to do without is never an excuse.
"""

import itertools
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from sheepdog.contracts.services import completed
from sheepdog.daemon.repair.recovery.transfer.missing import ROOM_RETRY_S
from sheepdog.errors import SheepdogError
from sheepdog.management.records import ById
from sheepdog.model.ids import is_data
from sheepdog.model.settings import ASIDE, DEGRADED_WRITES, DRAINING, ON, REMOVED, SICK_HOSTS, Change
from sheepdog.wire.results import Result

from .auditor import Audit
from .guests import BLOCK, ZEROS, MiB
from .managing import api
from .outages import Scene
from .real_stores import CROWDED, FULL

OBJECTS = 5  # of each volume
PLACES = [index * MiB + block * BLOCK for index in range(OBJECTS) for block in (0, 4)]
VOLUMES_MAX, SNAPSHOTS_MAX, HOSTS_MAX = 4, 4, 9
ANSWER_S = 240  # virtual
REST_S = 1500  # virtual; for all work to end after the last fault
WEIGHTS = {
    "write": 6, "create": 2, "snapshot": 3, "clone": 3, "delete_snapshot": 1, "roll_back": 1, "rename": 1,
    "delete": 2, "trash": 1, "restore": 1, "purge": 1, "move": 5, "cancel_move": 1, "flatten": 2, "cancel_flatten": 1,
    "join": 1, "drain": 4, "cancel_drain": 2, "remove": 3, "remove_lost": 1, "maintenance": 3, "end_maintenance": 1,
    "kill": 3, "restart": 4, "shut_down": 1, "crash": 1, "fill": 2, "make_room": 2, "lose_shards": 1,
    "step_aside": 3, "serve_again": 2, "switch_degraded_writes": 1,
}  # fmt: skip
WHILE_EXCUSED = {"restart", "drain", "cancel_drain", "remove", "remove_lost", "maintenance", "make_room", "join"}


class Finding(AssertionError):
    """The cluster has broken a promise."""


@dataclass
class Image:
    """A volume or snapshot. ``blocks`` has the contents that each place may have, several after a failed write."""

    name: str
    vid: int
    number: int = 0  # of a snapshot
    blocks: dict = field(default_factory=dict)


class Operator:
    """One run. Commands and guests go through a gateway, which fails only when the whole cluster does."""

    def __init__(self, simulation, stores, actions=None, redundancies=None):
        self.simulation, self.stores, self.random = simulation, stores, simulation.fork_random()
        # Each run leaves out some actions, so that the others meet each other more often.
        self.actions = actions or [
            name for name in WEIGHTS if name in ("write", "restart") or self.random.random() < 0.7
        ]
        self.redundancies = redundancies or ["3", "2:1", "2:2", "4:1", *(["2"] if self.random.random() < 0.3 else [])]
        self.volumes, self.snapshots, self.trashed = {}, {}, {}
        self.outcomes = {}  # of failed writes
        self.removed, self.planned = set(), set()
        self.exposed = self.excused = False
        self.full_until = 0.0
        self.counts, self.log, self.numbers = Counter(), [], itertools.count(1)

    async def run(self, steps):
        try:
            await self.build()
            for _ in range(steps):
                await self.step()
            await self.finish()
        except Exception as error:
            error.add_note("\n".join([*self.log, self.simulation.describe()]))
            raise

    async def build(self):
        await self.simulation.start(self.random.choice((5, 5, 6)))
        await self.simulation.format(copies=3, shift=20)
        await self.simulation.start(1, gateways=True)
        self.gateway = self.simulation.nodes[-1]
        await self.simulation.settled()
        await self.api.set_trash_retention(86400)
        await self.switch_degraded_writes()
        await self.create()
        await self.write(PLACES[::2])

    async def step(self):
        names, logged = [name for name in self.actions if not self.excused or name in WHILE_EXCUSED], len(self.log)
        for name in self.random.choices(names, [WEIGHTS[name] for name in names], k=20):
            await getattr(self, name)()
            if len(self.log) > logged:  # otherwise the action had nothing to apply to
                break
        self.check_nothing_lost()
        await trio.sleep(self.random.choice((0, 0, 0, 0, 0, 0.1, 0.1, 0.5, 0.5, 2, 2, 10, 10, 40)))
        await self.stop_removed()
        self.check_nothing_lost()
        if self.random.random() < 0.5:  # not always, because a read makes recovery fetch the object at once
            await self.check_content()
        if self.random.random() < 0.5:
            await self.check_health()

    # ---- what the model knows

    @property
    def api(self):
        return api(self.simulation, self.gateway.number)

    def hosts(self, *, running=None):
        nodes = (node for node in self.simulation.nodes if not node.gateway and node.number not in self.removed)
        return [node for node in nodes if running in (None, node.running)]

    def listed(self, lock):
        settings = self.gateway.sheep.control.settings
        return [node for node in self.hosts() if settings.text(lock, node.address.encode())]

    def pick(self, things):
        things = list(things)
        return self.random.choice(things) if things else None

    def note(self, text):
        self.log.append(f"{trio.current_time():9.2f} {text}")

    def vids(self):
        return [image.vid for images in (self.volumes, self.snapshots, self.trashed) for image in images.values()]

    async def attempt(self, what, call):
        """Returns whether the cluster has accepted the command. It may refuse any, but has to answer."""
        self.note(what)
        try:
            with trio.move_on_after(ANSWER_S) as scope:
                await call
        except SheepdogError as error:
            self.log[-1] += f": {error!r}"
            self.counts[what.split()[0], "refused"] += 1
            return False
        if scope.cancelled_caught and not self.excused:
            raise Finding(f"no answer to: {what}")
        self.counts[what.split()[0], "accepted"] += not scope.cancelled_caught
        return not scope.cancelled_caught

    async def change(self, what, call, source=None, gone=None):
        """Gives a command about volumes, and learns what exists afterwards.

        :param source: a new volume or snapshot has its content.
        :param gone: the id of the one thing that may have ceased to exist.
        """
        accepted = await self.attempt(what, call)
        known = self.volumes | self.snapshots | self.trashed

        def image(one, name, number=0):
            blocks = known[one.id].blocks if one.id in known else dict(source.blocks if source else {})
            return Image(name, one.vid, number, blocks)

        with trio.fail_after(ANSWER_S):
            volumes, snapshots = await self.api.list_volumes(), await self.api.list_snapshots()
            self.trashed = {one.id: image(one, one.name) for one in await self.api.list_trash()}
        self.volumes = {one.id: image(one, one.name) for one in volumes}
        self.snapshots = {one.id: image(one, one.volume, one.number) for one in snapshots}
        if lost := [known[one].name for one in known.keys() - {gone, *self.volumes, *self.snapshots, *self.trashed}]:
            raise Finding(f"{lost} no longer exist")
        return accepted

    # ---- guests

    async def request(self, node, image, places, data=None):
        """The content of each place or the error, with all requests under way at once."""
        sheep, found = node.sheep, {}

        async def one(place):
            def start(done):
                with sheep.batcher:
                    volume.read(place, BLOCK, done) if data is None else volume.write(place, data[place], done)

            try:
                answer = await completed(start)
                found[place] = bytes(answer) if data is None else None
            except SheepdogError as error:
                found[place] = error

        with trio.move_on_after(ANSWER_S) as scope:
            try:
                volume = await sheep.decrypted_volumes.open(
                    image.name, snapshot=image.number or None, read_only=not data
                )
            except SheepdogError as error:
                raise Finding(f"{image.name}@{image.number} is unreadable through {node.number}: {error!r}") from error
            async with trio.open_nursery() as nursery:
                for place in places:
                    nursery.start_soon(one, place)
            await volume.aclose()
        if scope.cancelled_caught:
            missing = sorted(set(places) - set(found))
            raise Finding(f"{image.name}@{image.number} is unreadable: no answer through {node.number} at {missing}")
        return found

    async def write(self, places=None):
        if image := self.pick(self.volumes.values()):
            places = places or self.random.sample(PLACES, self.random.randint(1, 4))
            data = {place: next(self.numbers).to_bytes(4, "big") * (BLOCK // 4) for place in places}
            self.note(f"write {image.name} at {[place // BLOCK for place in places]}")
            full = FULL in self.stores.fill.values() or trio.current_time() < self.full_until
            failed = {
                place: why for place, why in (await self.request(self.gateway, image, places, data)).items() if why
            }
            for place in places:
                image.blocks[place] = {data[place], *(image.blocks.get(place, {ZEROS}) if place in failed else ())}
            self.counts["write", "refused" if failed else "accepted"] += 1
            if failed:
                self.log[-1] += f": {failed}"
                if not full or any(why.result != Result.NO_SPACE for why in failed.values()):
                    raise Finding(f"a write has failed: {failed}")
                for node in [self.gateway, *(node for node in self.hosts(running=True) if node.sheep.state.serving)]:
                    await self.check_image(image, node, failed)

    # ---- volumes

    def new_name(self):
        return f"v{next(self.numbers)}"

    async def create(self):
        """The cluster would also create a volume that it has too few zones for, as the original does."""
        zones = len(set(self.hosts(running=True)) - set(self.listed(DRAINING)))
        fitting = [one for one in self.redundancies if sum(map(int, one.split(":"))) <= zones]
        if len(self.volumes) < VOLUMES_MAX and fitting:
            name, redundancy = self.new_name(), self.pick(fitting)
            call = self.api.create_volume(name, OBJECTS * MiB, redundancy=redundancy)
            await self.change(f"create {name} {redundancy}", call)

    async def snapshot(self):
        if len(self.snapshots) < SNAPSHOTS_MAX and (one := self.pick(self.volumes)):
            call = self.api.take_snapshot(ById(one), self.new_name())
            await self.change(f"snapshot {self.volumes[one].name}", call, self.volumes[one])

    async def clone(self):
        if len(self.volumes) < VOLUMES_MAX and (one := self.pick(self.snapshots)):
            name, source = self.new_name(), self.snapshots[one]
            call = self.api.clone_snapshot(ById(one), name)
            await self.change(f"clone {source.name}@{source.number} as {name}", call, source)

    async def delete_snapshot(self):
        if one := self.pick(self.snapshots):
            what = f"delete_snapshot {self.snapshots[one].name}@{self.snapshots[one].number}"
            await self.change(what, self.api.delete_snapshot(ById(one)), gone=one)

    async def roll_back(self):
        pairs = itertools.product(self.volumes.items(), self.snapshots.items())
        if pair := self.pick(pair for pair in pairs if pair[0][1].name == pair[1][1].name):
            (volume, before), (snapshot, source) = pair
            await self.change(
                f"roll_back {source.name}@{source.number}", self.api.roll_back(ById(snapshot)), source, volume
            )
            if volume in self.volumes and self.volumes[volume].vid != before.vid:
                self.volumes[volume].blocks = dict(source.blocks)

    async def rename(self):
        if one := self.pick(self.volumes):
            name = self.new_name()
            await self.change(f"rename {self.volumes[one].name} to {name}", self.api.rename_volume(ById(one), name))

    async def delete(self):
        if len(self.volumes) > 1 and (one := self.pick(self.volumes)):
            call = self.api.delete_volume(ById(one), permanent=True)
            await self.change(f"delete {self.volumes[one].name}", call, gone=one)

    async def trash(self):
        if len(self.trashed) < 2 and (one := self.pick(self.volumes)):
            await self.change(f"trash {self.volumes[one].name}", self.api.delete_volume(ById(one)))

    async def restore(self):
        if one := self.pick(self.trashed):
            await self.change(f"restore {self.trashed[one].name}", self.api.restore_volume(ById(one)))

    async def purge(self):
        if one := self.pick(self.trashed):
            await self.change(f"purge {self.trashed[one].name}", self.api.purge_volume(ById(one)), gone=one)

    async def about_volume(self, word, method, **options):
        if one := self.pick(self.volumes):
            await self.change(f"{word} {self.volumes[one].name} {options or ''}", method(ById(one), **options))

    async def move(self):
        await self.about_volume("move", self.api.move_volume, redundancy=self.pick(self.redundancies))

    async def cancel_move(self):
        await self.about_volume("cancel_move", self.api.cancel_move)

    async def flatten(self):
        await self.about_volume("flatten", self.api.flatten_volume)

    async def cancel_flatten(self):
        await self.about_volume("cancel_flatten", self.api.cancel_flatten)

    # ---- hosts

    async def join(self):
        if len(self.simulation.nodes) < HOSTS_MAX:
            self.note(f"join {len(self.simulation.nodes)}")
            self.simulation.nodes.append(type(self.gateway)(self.simulation, len(self.simulation.nodes)))
            await self.simulation.nodes[-1].start()

    async def drain(self):
        if node := self.pick(self.hosts()):
            await self.attempt(f"drain {node.number}", self.api.drain_host(node.host))

    async def cancel_drain(self):
        if node := self.pick(self.listed(DRAINING)):
            await self.attempt(f"cancel_drain {node.number}", self.api.cancel_drain(node.host))

    async def remove(self):
        if node := self.pick(self.listed(DRAINING)):
            await self.attempt(f"remove {node.number}", self.api.remove_host(node.host))
            await self.stop_removed()

    async def remove_lost(self):
        if len(self.hosts()) > 4 and (node := self.pick(self.hosts(running=False))):
            await self.attempt(f"remove_lost {node.number}", self.api.remove_host(node.host, lost=True))
            await self.stop_removed()

    async def stop_removed(self):
        """The disks of a removed host are gone for good."""
        for node in self.listed(REMOVED):
            self.removed.add(node.number)
            self.planned.discard(node.number)
            self.stores.fill.pop(node.number, None)
            if node.running:
                await self.stop(node)

    async def maintenance(self):
        """Mostly, the operator takes the host down at once. Otherwise the next call extends the maintenance."""
        again = [node for node in self.hosts(running=True) if node.number in self.planned]
        node = self.pick(again or self.hosts(running=True))
        if await self.attempt(f"maintenance {node.number}", self.api.start_maintenance(node.host, 600)):
            self.planned.add(node.number)
            if self.random.random() < 0.6:
                self.note(f"take down {node.number}")
                self.counts["take_down", "accepted"] += 1
                await self.stop(node)
                self.exposed = True
                await self.check_content()

    async def end_maintenance(self):
        if (number := self.pick(sorted(self.planned))) is not None:
            self.planned.discard(number)
            await self.attempt(
                f"end_maintenance {number}", self.api.end_maintenance(self.simulation.nodes[number].host)
            )

    async def set(self, what, subject, name, text):
        await self.attempt(what, self.gateway.sheep.control.settings.change([Change(subject, name, text)]))

    async def switch_degraded_writes(self):
        text = None if self.gateway.sheep.control.settings.text(DEGRADED_WRITES, b"") else ON
        await self.set(f"degraded_writes {text}", DEGRADED_WRITES, b"", text)

    async def step_aside(self):
        """That is no fault, and excuses nothing."""
        node = self.pick(self.hosts(running=True))
        await self.set(f"step_aside {node.number}", SICK_HOSTS, node.address.encode(), ASIDE)

    async def serve_again(self):
        if node := self.pick(self.listed(SICK_HOSTS)):
            await self.set(f"serve_again {node.number}", SICK_HOSTS, node.address.encode(), None)

    # ---- faults

    async def stop(self, node):
        await node.kill()
        self.stores.reopen(node)

    def fault(self, what):
        self.excused, self.exposed = self.exposed, True
        self.note(what + (" (excused)" if self.excused else ""))

    async def kill(self):
        if len(self.hosts(running=False)) < 2 and (not self.exposed or self.random.random() < 0.3):
            node = self.pick(self.hosts(running=True))
            self.fault(f"kill {node.number}")
            await self.stop(node)

    async def restart(self):
        if node := self.pick(self.hosts(running=False)):
            self.note(f"restart {node.number}")
            await node.start()
        if self.excused and not self.hosts(running=False):
            await self.all_back()
            self.excused = False

    async def all_back(self):
        def serving():
            nodes = self.simulation.running()
            return all(node.sheep.state.serving and len(node.sheep.state.ring.nodes) == len(nodes) for node in nodes)

        await self.simulation.until(serving, "all hosts to be members")

    async def shut_down(self):
        await self.outage("shut_down")

    async def crash(self):
        await self.outage("crash")

    async def outage(self, how):
        if not self.hosts(running=False):
            await self.all_back()
            self.note(how)
            nodes = self.simulation.running()
            await getattr(Scene(self.simulation), how)()
            for node in self.random.sample(nodes, len(nodes)):
                await node.start()
            await self.all_back()
            self.exposed |= how == "crash"

    async def fill(self):
        node, fill = self.pick(self.hosts()), self.random.choice((FULL, FULL, CROWDED))
        self.note(f"fill {node.number} to {fill}")
        self.stores.fill[node.number] = fill

    async def make_room(self):
        if self.stores.fill:
            self.note("make_room")
            self.full_until = trio.current_time() + 2 * ROOM_RETRY_S  # a node learns of it at its next attempt
            self.stores.fill.clear()

    async def lose_shards(self):
        """Shards vanish, and nothing tells the node. A census may miss that for a moment."""
        if not self.exposed:
            node = self.pick(self.hosts(running=True))
            keys = sorted(key for key in self.stores.of(node).keys() if is_data(key.oid))  # noqa: SIM118  no mapping
            keys = self.random.sample(keys, min(len(keys), 3))
            self.fault(f"lose_shards {node.number}: {[f'{key.oid:016x}' for key in keys]}")
            for key in keys:
                self.stores.of(node).remove(key)
            await trio.sleep(10)
            await self.check_health()

    # ---- promises

    def audit(self, *, running=None):
        return Audit({node.number: self.stores.of(node) for node in self.hosts(running=running)}, OBJECTS)

    def check_nothing_lost(self):
        if lost := self.audit().lost(self.vids()):
            raise Finding(f"objects are lost: {[f'{oid:016x}' for oid in sorted(lost)]}")

    def incomplete(self):
        two = "2" in self.redundancies or self.counts["move", "accepted"]  # a move between codes leads through two
        return self.audit(running=True).incomplete(self.vids(), 2 if two else 3)

    async def check_health(self):
        """The answer is of some instant during the call, so only what is wrong before and after it counts."""
        members = {node.id for node in self.gateway.sheep.state.members}
        # A host that has restarted at once is a member by its former session, until that expires.
        running = self.simulation.running()
        noticed = members == {node.node.id for node in running} and all(node.sheep.state.serving for node in running)
        before, epoch = self.incomplete(), self.gateway.sheep.state.epoch
        with trio.fail_after(ANSWER_S):
            health = await self.api.health()
        self.counts["health", health.state] += 1
        if health.state == "healthy" and noticed and epoch == self.gateway.sheep.state.epoch:
            if wrong := before & self.incomplete():
                raise Finding(f"healthy, with incomplete objects: {[f'{oid:016x}' for oid in sorted(wrong)]}")
            self.note("healthy")
            self.exposed = self.excused = False
        return health

    async def check_image(self, image, node, places=PLACES):
        for place, found in (await self.request(node, image, places)).items():
            what = f"block {place // BLOCK} of {image.name}@{image.number} through {node.number}"
            if isinstance(found, Exception):
                raise Finding(f"{what} is unreadable: {found!r}")
            if found not in (allowed := image.blocks.get(place, {ZEROS})):
                raise Finding(f"{what} is {found[:4].hex()} instead of {[one[:4].hex() for one in allowed]}")
            # The outcome of a failed write can change only with the object's primary.
            epoch = self.gateway.sheep.state.epoch
            if len(allowed) > 1 and self.outcomes.setdefault((epoch, image.vid, frozenset(allowed)), found) != found:
                raise Finding(f"readers disagree about {what}")

    async def check_content(self):
        if not self.excused:
            # A node that has a replica reads that one, and so differs from the gateway.
            draining = self.listed(DRAINING)
            nodes = [node for node in self.hosts(running=True) if node.sheep.state.serving and node not in draining]
            reader = self.pick([self.gateway, *nodes])
            self.note(f"read everything through {reader.number}")
            async with trio.open_nursery() as nursery:
                for image in [*self.volumes.values(), *self.snapshots.values()]:
                    nursery.start_soon(self.check_image, image, reader)

    async def finish(self):
        """With all faults and drains gone, the cluster finishes its work, and stores exactly what it should."""
        await self.make_room()
        while self.hosts(running=False):
            await self.restart()
        while len(self.hosts()) < 5:
            self.simulation.nodes.append(type(self.gateway)(self.simulation, len(self.simulation.nodes)))
            await self.simulation.nodes[-1].start()
        await self.all_back()
        while self.listed(SICK_HOSTS):
            await self.serve_again()
        while self.planned:
            await self.end_maintenance()
        for node in self.listed(DRAINING):
            await self.attempt(f"cancel_drain {node.number}", self.api.cancel_drain(node.host))
        while self.trashed:
            await self.restore()
        await self.check_content()
        with trio.move_on_after(REST_S):
            while left := await self.unfinished():
                await trio.sleep(20)
        if left:
            raise Finding(f"the cluster does not come to rest: {left}")
        await self.check_content()

    async def unfinished(self):
        health, jobs = await self.check_health(), []
        with suppress(SheepdogError):
            jobs = [job for job in await self.api.list_jobs() if not job.finished]
        problems = health.problems if health.state != "healthy" else []
        return [*problems, *jobs] or list(self.audit().faults_at_rest(self.vids()))
