"""The faults. Each is a method that runs in a thread of its own, and returns when the fault is over."""

from sheepdog_cli.sheep.setup.files import RESUME_AFTER_S

from . import limits
from .disk_errors import DiskErrors
from .hosts import PORT, RAFT_PORT
from .lost_disks import LostDisks
from .plan import WITNESS
from .system.kernel import Waiters, kernel, sleep
from .system.network import network
from .system.storage import FLUSH_S, PAGE

DAMAGE = ("bad_bits", "missing_files", "bad_sectors", "read_errors", "failing_writes", "bad_last_record")
LOSSES = (*DAMAGE, "lost_disk")
HARMLESS = ("outage", "short_reads", "wrong_clock", "absent_disks")  # they expose no host, or say which
DURATIONS_S = (0.3, 1, 1, 3, 3, 7, 7, 12)  # the cluster drops a silent member after 5 s
DAY_S = 86400


class Faults(DiskErrors, LostDisks):
    def __init__(self, world, chance):
        self.world, self.random = world, chance
        self._has_come = False  # the moment for which the fault has waited

    def inject(self, moment=""):
        """Runs one fault of the plan, unless the limits allow none.

        :param moment: the first fault of the plan strikes at such a moment (``moments``), on its host.
        """
        world, names = self.world, self.world.plan.faults
        aimed = moment and world.moments.wait(moment, self.random)
        for name in [names[0]] * bool(aimed) + self.random.choices(names[bool(world.plan.moments) :] or names, k=10):
            host = aimed or self.random.choice([host for host in world.hosts if not host.removed])
            self._has_come, aimed = bool(aimed), None
            others = limits.bystanders(world, host, name)
            fits = name in HARMLESS or limits.may_expose(world, {host.name}, damage=name in LOSSES, others=others)
            if fits:
                if name not in HARMLESS:
                    world.exposed.add(host.name)
                    world.bystanders |= others
                if name in DAMAGE:
                    world.damaged.add(host.name)
                world.count("fault", name)
                getattr(self, name)(host)
                return

    def _last(self):
        """The fault lasts for a while. The guests are busy when it ends."""
        sleep(self.random.choice(DURATIONS_S) * self.random.uniform(0.7, 1.3))
        self.world.burst(3)

    def _strike(self, host, what, action, *, at_once=False):
        """Calls the action at once, or while the guests are busy, mostly between two system calls of the host."""
        if at_once:
            self.world.note(what)
            action()
            return
        done, waiters = [], Waiters()

        def once():
            if not done:
                done.append(True)
                self.world.note(what)
                self.world.struck_s = kernel.now
                action()
                waiters.wake_all()

        if self._has_come:
            self._has_come = False
            host.set_trap(self.random.randint(1, self.random.choice((1, 3, 6))), once)
            waiters.wait_for(lambda: done, self.random.choice((0, 0.02, 0.02)))
        elif self.random.random() < 0.8:
            host.set_trap(self.random.randint(1, self.random.choice((10, 40, 120))), once)
            for _ in range(40):
                self.world.burst(4)
                if waiters.wait_for(lambda: done, 0.03):
                    break
        else:
            self.world.burst(4)
            sleep(self.random.uniform(0, 0.01))
        once()

    # ---- processes and power

    def _cut(self, *hosts):
        survival = self.random.choice(self.world.plan.survivals)
        for host in hosts:
            host.cut_power(survival)

    def power_cut(self, host):
        """Sometimes the power fails again while the node starts."""
        for _ in range(self.random.choice((1, 1, 1, 2))):
            self._strike(host, f"power cut on {host.name}", lambda: self._cut(host))
            self._last()
            self.world.note(f"{host.name} has power")
            host.restore_power()

    def outage(self, host, *, may_be_late=True):
        """Sometimes one host returns so late that the others may continue without it."""
        hosts = []

        def cut():
            hosts.extend(self.world.hosts)  # another host may have joined while the fault waited for its moment
            self._cut(*hosts)

        late = may_be_late and self.random.random() < 0.1 and limits.may_expose(self.world, {host.name}, damage=False)
        if late:
            self.world.exposed.add(host.name)
        self._strike(host, "power cut on all hosts", cut)
        for one in sorted(self.random.sample(hosts, len(hosts)), key=lambda one: late and one is host):
            sleep(RESUME_AFTER_S + 10 if late and one is host else self.random.choice((0, 0.1, 1)))
            self.world.note(f"{one.name} has power")
            one.restore_power()

    def reboots(self, host):
        """Any number of hosts leave at once or in turn, however few failures the volumes tolerate."""
        world, chance = self.world, self.random
        others = [one for one in world.members() if one is not host]
        count = chance.choice((1, chance.randint(1, max(1, len(others)))))
        hosts = [host, *chance.sample(others, min(count, len(others)))]
        world.reckless = True
        if not limits.may_expose(world, {one.name for one in hosts}, damage=False):
            return
        world.exposed |= {one.name for one in hosts}

        def reboot(own, one):
            sleep(own.choice((0, 0, 0.2, 2)))
            getattr(Faults(world, own), own.choice(("kill", "kill", "terminate", "power_cut")))(one)

        for thread in [world.operator.spawn(reboot, world.random(chance.random()), one) for one in hosts]:
            thread.join()

    def _hold(self, nodes):
        for node in nodes:
            node.held += 1
        self._last()
        for node in nodes:
            self.world.until(lambda node=node: node.process is None or not node.terminating, f"{node.name} to stop")
            node.held -= 1
            node.start()

    def kill(self, host):
        nodes = self.random.sample(host.nodes, self.random.randint(1, len(host.nodes)))
        for _ in range(self.random.choice((1, 1, 1, 2))):
            self._strike(host, f"kill {[node.name for node in nodes]}", lambda: [node.kill() for node in nodes])
            self._hold(nodes)

    def terminate(self, host):
        self._strike(host, f"terminate {host.name}", lambda: [node.terminate() for node in host.nodes])
        self._hold(host.nodes)

    def pause(self, host):
        stopped = []

        def stop():
            stopped.extend(node.process for node in host.nodes if node.process is not None)
            for process in stopped:
                process.stopped = True

        self._strike(host, f"pause {host.name}", stop)
        self._last()
        self.world.note(f"{host.name} continues")
        for process in stopped:
            process.resume()

    # ---- the network

    def _drop(self, host, what, rule):
        self._strike(host, what, lambda: network.rules.append(rule))
        self._last()
        self.world.note(f"end of: {what}")
        network.rules.remove(rule)

    def block_port(self, host):
        """A firewall drops the packets to one port, on their way into the host or out of it."""
        blocked, inbound = self.random.choice((PORT, RAFT_PORT)), self.random.random() < 0.5

        def rule(source, target, port):
            return port == blocked and (target if inbound else source) is host

        self._drop(host, f"block port {blocked} {'into' if inbound else 'out of'} {host.name}", rule)

    def cut_off(self, host):
        how = self.random.choice(("isolated", "deaf", "mute"))

        def rule(source, target, _):
            return (target is host and how != "mute") or (source is host and how != "deaf")

        self._drop(host, f"{host.name} is {how}", rule)

    # ---- disks

    def _disk(self, host):
        path = self.random.choice(list(host.disks))
        return f"{host.name}:{path}", host.disks[path]

    def slow_disk(self, host):
        (name, disk), flush_s = self._disk(host), self.random.choice((0.05, 0.3, 2.0))
        self._strike(host, f"{name} flushes in {flush_s} s", lambda: setattr(disk, "flush_s", (flush_s / 2, flush_s)))
        self._last()
        self.world.note(f"{name} is fast")
        disk.flush_s = FLUSH_S

    def hanging_disk(self, host):
        (name, disk), how = self._disk(host), self.random.choice(("device", "frozen"))
        self._strike(host, f"{name} hangs ({how})", lambda: setattr(disk, "hangs", how))
        self._last()
        self.world.note(f"{name} responds")
        disk.respond()

    def full_disk(self, host):
        (name, disk), left = self._disk(host), self.random.choice((0, 0, 20, 2000))

        def fill():
            disk.foreign_pages = disk.total_pages - disk.used_pages - left
            self.world.full_until_s = float("inf")

        self._strike(host, f"{name} has {left} pages left", fill)
        self._last()
        self.world.note(f"{name} has room")
        disk.foreign_pages = 0
        if not any(disk.foreign_pages for host in self.world.hosts for disk in host.disks.values()):
            self.world.full_until_s = kernel.now

    def _victims(self, host, *, bit):
        """One or two files. Half of them are packs, which have most of a real node's bytes."""
        found = [(path, file) for path, file in host.node_files() if not bit or any(map(any, file.pages.values()))]
        packs = [one for one in found if one[0].endswith(".pack")]
        chosen, wanted = {}, self.random.choice((1, 1, 2))
        for _ in range(10 if found else 0):
            path, file = self.random.choice(packs if packs and self.random.random() < 0.5 else found)
            if len(chosen) < wanted and limits.may_damage(self.world, host, path, bit=bit):
                chosen[path] = file
        return chosen.items()

    def _damage(self, host, action):
        """While the nodes run, or between a kill and their next start."""
        if host.layout == WITNESS or self.random.random() < 0.6:
            self._strike(host, f"damage on {host.name}", action)
        else:
            self._strike(host, f"kill {host.name}", lambda: [node.kill() for node in host.nodes])
            action()
        self.world.burst()

    def bad_bits(self, host):
        def flip():
            for path, file in self._victims(host, bit=True):
                pages = [page for page, content in sorted(file.pages.items()) if any(content)]
                for page in self.random.sample(pages, self.random.choice((1, len(pages) // 4 + 1))):
                    offset = page * PAGE + self.random.randrange(len(file.pages[page].rstrip(b"\0")))
                    self.world.note(f"bad bit in {host.name}:{path} at {offset}")
                    file.flip_bit(offset)

        self._damage(host, flip)

    def missing_files(self, host):
        self.world.lacks_files = True

        def remove():
            for path, _ in self._victims(host, bit=False):
                self.world.note(f"{host.name}:{path} is missing")
                host.remove(path)

        self._damage(host, remove)

    def wrong_clock(self, host):
        """The clock jumps, and may stay wrong for the rest of the run."""
        error_s = self.random.choice((-1, 1)) * self.random.choice((5, 3600, 30 * DAY_S, 3650 * DAY_S))
        self._strike(
            host, f"the clock of {host.name} is off by {error_s} s", lambda: setattr(host, "clock_error_s", error_s)
        )
        if self.random.random() < 0.5:
            self._last()
            self.world.note(f"the clock of {host.name} is right")
            host.clock_error_s = 0
