"""Sequences of faults that chance would rarely put together, and that lead through the hard parts of recovery."""

from contextlib import contextmanager

from sheepdog.daemon.control.cluster import membership

from . import limits
from .faults import Faults
from .hosts import RAFT_PORT
from .plan import IDLE, WITNESS
from .rules import hooks
from .system.kernel import kernel, sleep
from .system.network import network

DROPPED_S = 8.0  # the cluster has dropped a silent host after this time


class Absences(Faults):
    def _storing(self):
        """In a random order, but the only voter last: nothing happens without it."""
        hosts = [host for host in self.world.members() if host.layout != WITNESS]
        self.random.shuffle(hosts)
        return sorted(hosts, key=lambda host: self.world.voters == 1 and host is self.world.hosts[0])

    def _leave(self, host, how="", *, at_once=False):
        """Returns the function that brings the host back."""
        world, how = self.world, how or self.random.choice(("kill", "kill", "terminate", "power_cut"))
        world.exposed.add(host.name)
        world.count("fault", how)
        for node in host.nodes:
            node.held += 1

        def leave():
            return self._cut(host) if how == "power_cut" else [getattr(node, how)() for node in host.nodes]

        self._strike(host, f"{how} {host.name}", leave, at_once=at_once)

        def come_back():
            world.until(lambda: all(node.process is None for node in host.nodes), f"{host.name} to stop")
            world.note(f"{host.name} returns")
            for node in host.nodes:
                node.held -= 1
            host.restore_power() if how == "power_cut" else host.start()

        sleep(DROPPED_S if how == "power_cut" else 1.5)
        return come_back

    def _work(self, batches):
        """Guests that have to wait for a host do not hold the sequence up."""
        self.world.burst(batches)
        for _ in range(40):
            sleep(0.05)
            if not any(guest.is_busy for volume in self.world.volumes for guest in volume.guests):
                return

    def _keep_busy(self, seconds):
        """A few requests at a time, so that some meet each step of a recovery."""
        until_s = kernel.now + seconds
        for _ in range(8):
            self.world.burst(1)
            self.world.status_changed.wait(seconds / 8)
        sleep(max(0, until_s - kernel.now))

    def _forget(self):
        """The guests pause until the nodes no longer remember which objects were written last."""
        plan = self.world.plan
        self.world.rest(rest_s(self.random) if IDLE in plan.habits else min(2 * plan.period_s + 1, 5))

    def alone(self):
        """After an outage, a disk drops out while its host waits for the others. Only a test asks for this."""
        first, *others = hosts = self._storing()
        self.world.exposed.add(first.name)
        self._strike(first, "power cut on all hosts", lambda: self._cut(*hosts))
        first.restore_power()
        sleep(1)
        self.lost_disk(first)
        for host in others:
            host.restore_power()

    def relapse(self):
        """After an outage, a late disk fails again while its node joins with it. Only a test asks for this."""
        world, (first, *others) = self.world, self._storing()
        (path,), returns = self._usable_disks(first), []

        def fail_again(*_, **__):
            if not returns:
                returns.append(self._take_disk(first, path, at_once=True))

        world.exposed.add(first.name)
        self._strike(first, "power cut on all hosts", lambda: self._cut(first, *others))
        put_back = self._take_disk(first, path, at_once=True)
        first.restore_power()
        sleep(1)
        put_back()
        hooks.before(membership, "local_states", fail_again)
        world.until(lambda: returns, f"{first.name} to read its disk")
        sleep(3)
        returns[0]()
        for host in others:
            host.restore_power()

    def reboot(self):
        """A host is away while the guests change objects that were idle, which only the records of changes name."""
        world = self.world
        self._work(6)
        for volume in world.volumes:
            volume.idle = set(range(volume.size_bytes // world.plan.object_bytes))
        sleep(min(2 * world.plan.period_s + 1, 5))
        come_back = self._leave(self._storing()[0])
        for volume in world.volumes:
            volume.choose_idle(self.random, world.plan)
        self._work(self.random.choice((4, 14)))
        come_back()
        for _ in range(16):  # through all rounds of its catching up
            world.burst(1)
            sleep(0.08)

    def relay(self):
        """A host misses writes, and returns when another one that has them has left, or is just leaving."""
        world, (first, second, *_) = self.world, self._storing()
        world.reckless = True
        if not limits.may_expose(world, {first.name, second.name}, damage=False):
            return
        first_comes_back = self._leave(first)
        self._work(6)
        if self.random.random() < 0.25:
            second_comes_back = self._leave(second)
            first_comes_back()
        else:
            first_comes_back()
            witnessed = [node.status for node in second.nodes]
            world.status_changed.wait_for(lambda: [node.status for node in second.nodes] != witnessed, 10)
            second_comes_back = self._leave(second, "kill", at_once=True)
        sleep(3)
        self._keep_busy(6)
        second_comes_back()
        self._keep_busy(1)

    def comings_and_goings(self):
        """Disks drop out on several hosts, mostly while another host misses writes. All return in any order."""
        world, chance, (first, *others) = self.world, self.random, self._storing()
        world.reckless = True
        if not any(map(self._usable_disks, others)):
            self.relay()
            return
        returns = [self._leave(first)] if chance.random() < 0.8 else []
        self._work(8)
        self._forget()
        world.count("fault", "absent_disks")
        disks = self._drop_disks(others if returns else [first, *others])
        self._keep_busy(chance.choice((3, 8)))
        if (crash := chance.choice(("", "", "", "kill", "outage"))) == "kill":
            self.kill(chance.choice(others))
        elif crash:
            self.outage(first, may_be_late=False)
        returns += chance.sample(disks, len(disks))
        if chance.random() < 0.3:
            chance.shuffle(returns)
        for number, come_back in enumerate(returns):
            come_back()
            self._keep_busy(8) if not number else sleep(chance.choice((0, 0, 1, 4)))

    def firewall(self):
        """The leader's Raft port is blocked. It is not the first voter, so it has opened some connections itself."""
        world = self.world
        self._leave(world.hosts[0], "kill")()
        sleep(3)
        leader = world.rules.raft.leader
        world.exposed.add(leader.name)
        network.rules.append(rule := lambda _, target, port: target is leader and port == RAFT_PORT)
        world.note(f"block port {RAFT_PORT} into {leader.name}")
        sleep(DROPPED_S)
        network.rules.remove(rule)


def rest_s(chance):
    """Longer than two periods of a real node's upkeep."""
    return chance.uniform(65, 130)


@contextmanager
def slow_logs(host, seconds):
    """Each append to a write log of the host takes longer, so that writes stay in flight during a command."""
    logs = [file for path, file in host.node_files() if path.endswith(("/log", "/strip_log0", "/strip_log1"))]
    for file in logs:
        file.write = lambda *what, write=file.write, **how: (sleep(seconds), write(*what, **how))[1]
    try:
        yield
    finally:
        for file in logs:
            del file.write
