"""One run: the operator builds the cluster, and then gives commands during rounds of faults.

After each round the cluster must become healthy, and serve all data. At the end, every host reads everything.
"""

import re

from sheepdog.daemon.data.storage.write_cache import DIRTY_S
from sheepdog.daemon.identity import ACCEPT_FILE
from sheepdog.errors import SheepdogError

from .absences import Absences, rest_s
from .commands import Operator
from .disk_errors import plug_failed_disks
from .faults import Faults
from .guests import Guest, Hypervolume, read_image
from .keys import Attributes, Bucket
from .lost_disks import replace_damaged_disks, replace_unreadable_disks
from .plan import ATTRIBUTES, CROWDED, HYPERVOLUME, IDLE, PREALLOCATED, WITNESS, WRITE_BACK
from .scattered import scatter
from .spent import check_spent
from .system.kernel import kernel, sleep

WINDOW_S = (0.05, 1.0, 6.0)  # the faults and commands of a round begin within one of these times
INTERRUPTIONS = 3  # in a round whose faults wait for moments


class Scenario:
    def __init__(self, world):
        self.world, self.random = world, world.random("scenario")
        self.operator = world.commands = Operator(world)

    def build(self):
        world, operator = self.world, self.operator
        operator.init()
        operator.add_hosts(world.plan.hosts[1:])
        operator.create()
        self._wait_for_guests()
        if self.random.random() < 0.5 and world.plan.volume != PREALLOCATED:
            operator.snapshot()
        self._heal()

    def run(self, plan):
        """Continues on the cluster that ``build`` has made for ``plan.cluster``."""
        world = self.world
        world.plan = plan
        self.random, self.operator.random = world.random("rounds"), world.random("commands")
        self._add_clients()
        if self.random.random() < 0.7:  # the cluster is not new, so the kernels have written everything back
            for disk in [disk for host in world.hosts for disk in host.disks.values()]:
                disk.sync()
        for number in range(world.plan.rounds):
            self._round(is_first=not number)
            self._heal()
            if IDLE in plan.habits and not world.resting_until_s:
                world.rest(rest_s(self.random))
                Faults(world, self.random).inject()
                self._heal()
            self._read_everything([self.random.choice(world.members())])
        self._finish()

    def _add_clients(self):
        world, habits, volume = self.world, self.world.plan.habits, self.world.volumes[0]
        while CROWDED in habits and volume.kind != WRITE_BACK and len(volume.guests) < 3:
            Guest(world, volume).burst(6)
        if HYPERVOLUME in habits:
            world.others.append(Hypervolume(world, self.operator.create_hypervolume()))
        if ATTRIBUTES in habits:
            world.others.append(Attributes(world, self.operator.create_empty()))
        if world.plan.serves_s3:
            world.others.append(Bucket(world))
        for client in world.others:
            client.burst(4)
            client.wait_until_idle()

    def _wait_for_guests(self):
        for volume in self.world.volumes:
            for guest in volume.guests:
                guest.wait_until_idle()

    def _round(self, *, is_first):
        world, chance, plan = self.world, self.random, self.world.plan
        sequence = plan.sequence * is_first
        world.reckless, window_s = chance.random() < 0.5, chance.choice(WINDOW_S)

        def more(own, count):
            """Each fault strikes while the nodes join and recover after the one before."""
            for _ in range(count):
                for _ in range(own.randint(1, 2 * len(world.hosts))):
                    world.status_changed.wait(1.5)
                Faults(world, own).inject()

        def fault(own):
            if own.random() < 0.5:
                world.command_began.wait(window_s)
            else:
                sleep(own.uniform(0, window_s))
            Faults(world, own).inject()
            more(own, own.choice((0, 1)))

        def interrupt(own):
            for _ in range(INTERRUPTIONS - (len(world.hosts) > 4)):
                world.status_changed.wait_for(self._all_serve, 10)
                Faults(world, own).inject(own.choice(plan.moments))
            more(own, own.choice((1, 2)))

        def follow(own):
            world.count("sequence", sequence)
            getattr(Absences(world, own), sequence)()
            more(own, own.choice((0, 1, 2)))

        for volume in world.volumes:
            volume.choose_idle(chance, plan)
        if sequence:
            actors, window_s = [follow], 12.0
        else:
            actors = [interrupt] if plan.moments and is_first else [fault] * chance.choice((1, 2, 2, 3))
        faults = [world.operator.spawn(actor, world.random(chance.random())) for actor in actors]
        threads = [*faults, world.operator.spawn(self._give_commands, window_s, faults)]
        while not all(thread.ended for thread in threads):
            self._help_nodes()
            sleep(0.25)

    def _give_commands(self, window_s, faults):
        """A few commands of the plan, and those that the faults ask for."""
        operator, left = self.operator, self.random.randint(1, 3)
        while left or not all(thread.ended for thread in faults):
            if operator.asked.wait_for(lambda: operator.wanted, self.random.uniform(0, window_s / 2) if left else 0.5):
                operator.command(operator.wanted.pop())
            elif left:
                left -= 1
                operator.command(self.world.plan.commands)
        operator.wanted.clear()
        if operator.draining:
            operator.remove()

    def _help_nodes(self):
        """Does what a node with damaged files says when it refuses to start."""
        for node in self.world.nodes():
            host = node.host
            if node.process is not None and host.name in self.world.damaged:
                replace_damaged_disks(self.world, node)
            refuses = node.failures if node.process is None else any(ACCEPT_FILE in text for text in node.errors)
            if refuses and host.name in self.world.damaged:
                said = "\n".join(node.errors)
                node.errors.clear()
                if found := re.search(r"rm -rf (\S+) (\S+)", said):
                    self.world.note(f"the operator removes the Raft log of {node.name}")
                    for path in {path for path, _ in host.node_files()}.intersection(found.groups()):
                        host.remove(path)
                elif found := re.search(r"(/srv/[\w/.]+)(?:: it)? is damaged.* [Dd]elete it", said):
                    self.world.note(f"the operator removes {host.name}:{found[1]}")
                    host.remove(found[1])
                elif "is not mounted" in said:
                    continue  # the disk comes back, or a blank one does
                elif found := re.search(rf"touch (/\S+/{ACCEPT_FILE})", said):
                    self.world.note(f"the operator creates {host.name}:{found[1]}")
                    host.write(found[1], "")

    def _is_whole(self):
        self._help_nodes()
        for host in self.world.members():
            if host.name in self.world.failing:
                replace_unreadable_disks(self.world, host)
        return self._all_serve()

    def _all_serve(self):
        nodes = self.world.nodes()
        statuses = {node.status for node in nodes}
        return len(statuses) == 1 and statuses.pop().endswith(f", {len(nodes)} sheep")

    def _heal(self):
        world, problems = self.world, []
        moments = [(volume.history, volume.history.now()) for volume in world.volumes]

        healed, began, began_s = world.rules.healed, world.rules.now(), kernel.now
        expected = ["clock"] * any(host.clock_error_s for host in world.hosts)

        def is_healthy():
            if not self._is_whole():
                problems[:] = ["not all nodes serve"]
                return False
            try:
                health = self.operator.call("health")
            except SheepdogError as error:
                problems[:] = [repr(error)]
            else:
                problems[:] = [one.text for one in health.problems if one.severity and one.about not in expected]
                if any(one.severity and one.about == "voter" for one in health.problems):
                    self.operator.balance(world.members()[0])  # a host was away when another one joined
            if problems:
                world.log(f"not healthy: {problems}")
                plug_failed_disks(world, self.operator, problems)
                sleep(1)
            return not problems and self._is_whole()

        world.until(is_healthy, lambda: f"a healthy cluster: {problems}", pause_s=0.2)
        if any(volume.kind == WRITE_BACK for volume in world.volumes):
            sleep(2 * DIRTY_S)  # a cached write that has failed can be lost until the nodes flush it
        world.note("healthy")
        world.exposed, world.bystanders = set(world.damaged), set()
        for client in world.others:
            client.settle(began_s)
        for history, moment in moments:
            history.settle(moment)
        world.is_disturbed = False
        healed.settle(began)
        self._compare_replicas()
        check_spent(world)

    def _compare_replicas(self):
        healed = self.world.rules.healed
        self.world.until(lambda: healed.is_quiet, "the end of all resyncs", pause_s=0.02)
        healed.check()

    def _read_everything(self, hosts):
        images = [*self.world.volumes, *self.world.snapshots]
        spawn = self.world.operator.spawn
        for thread in [spawn(read_image, self.world, image, host) for image in images for host in hosts]:
            thread.join()
        for client in self.world.others:
            client.check()

    def _finish(self):
        world = self.world
        for guest in [guest for volume in world.volumes for guest in volume.guests] + world.others:
            guest.stop()
        if "bad_sectors" in world.plan.faults and not (world.damaged or world.lacks_files):
            self._heal()
            world.count("fault", "scattered")
            scatter(world, self.random)
            if self.random.random() < 0.3:
                Faults(world, self.random).outage(world.members()[0])
                self._heal()
        self._read_everything(world.members())
        nodes = [node for node in world.nodes() if node.host.layout != WITNESS]
        for node, result in zip(nodes, self.operator.scrub(nodes), strict=True):
            assert not result["unrepairable"], f"the scrub of {node.name} cannot repair {result['unrepairable']}"
            assert world.damaged or not result["found"], f"the scrub of {node.name} finds damage that nothing has done"
            kernel.marks["the scrub repairs a shard"] += result["repaired"]
        if world.damaged:
            self._heal()
        else:
            self._compare_replicas()
