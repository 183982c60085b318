"""The state of one run, which the guests, the commands and the faults share."""

import itertools
import random

from .system.kernel import Host, Process, Waiters, kernel, sleep
from .system.network import network

HEAL_S = 150.0  # for the cluster to do anything, from the start of the last fault


class World:
    def __init__(self, plan):
        self.plan = plan
        self.numbers = itertools.count(1)
        self.hosts, self.volumes, self.snapshots = [], [], []
        self.voters = 1
        self.exposed, self.bystanders, self.damaged = set(), set(), set()  # names of hosts, see ``limits``
        self.lacks_files = False
        self.lost_disks = set()  # each a host and a path
        self.commands = None  # the ``Operator``
        self.failing = set()  # the hosts that have had a disk with passing errors, or with an unreadable label
        self.leaving = set()  # the hosts that the operator is removing
        self.command_began = Waiters()
        self.status_changed = Waiters()  # of any node
        self.choices = {}  # of ``limits``, between faults that are not combined
        self.reckless = False  # this round may expose more hosts than the redundancy tolerates
        self.struck_s = 0.0  # when the last fault began
        self.was_disturbed = self.is_disturbed = False  # by any fault: ever, and since the cluster was healthy
        self.rules = self.moments = None
        self.others = []  # the clients of hypervolumes, attributes and S3, each with ``burst``, ``check`` and ``stop``
        self.left_s = {}  # by the port of a guest's connection, when the guest has given it up
        self.resting_until_s = 0.0  # no client sends a request of its own accord before that
        self.full_until_s = float("-inf")
        self.history, self.lines = [], []
        """What the operator and the faults did; and that together with the requests and the logs of all nodes."""
        desk = network.hosts["10.0.0.250"] = Host("desk", "10.0.0.250")
        self.operator = Process(desk, "operator")

    def random(self, purpose):
        """Each actor has its own source, so that a change of timing in the product keeps most of a seed's script."""
        return random.Random(f"{purpose} {self.plan.seed}")

    def log(self, text):
        self.lines.append(f"{kernel.now:10.6f} {text}")

    def note(self, text):
        self.log(f"== {text}")
        self.history.append(f"{kernel.now:8.3f} {text}")

    def count(self, kind, name):
        kernel.marks[f"{kind} {name}"] += 1
        if kind == "fault":
            self.was_disturbed = self.is_disturbed = True

    def members(self):
        return [host for host in self.hosts if host.joined and not host.removed]

    def nodes(self):
        return [node for host in self.hosts if not host.removed for node in host.nodes]

    def burst(self, batches=6):
        for volume in self.volumes:
            for guest in volume.guests:
                guest.burst(batches)
        for client in self.others:
            client.burst(-(-batches // 3))

    def rest(self, seconds):
        """The clients are idle, so that the nodes forget what they keep only for a while."""
        self.note(f"the guests rest for {seconds:.0f} s")
        self.resting_until_s = self.struck_s = kernel.now + seconds
        sleep(seconds)

    def until(self, condition, what, pause_s=0.1):
        """Returns the first true result of ``condition()``.

        :param what: a text, or a function that makes one.
        """
        began_s = kernel.now
        while not (result := condition()):
            if kernel.now > max(began_s, self.struck_s) + HEAL_S:
                states = "; ".join(f"{node.name}: {node.status or 'down'}" for node in self.nodes())
                raise AssertionError(f"waiting in vain for {what() if callable(what) else what}\n{states}")
            sleep(pause_s + (kernel.now - min(kernel.now, max(began_s, self.struck_s))) / 10)
        return result

    def node_exited(self, node, code):
        """A node may end by itself only if its own disk gives it a reason."""
        self.note(f"{node.name} exits with {code}")
        if node.host.removed or node.terminating or node.host.name in self.leaving:
            return
        full = kernel.now < self.full_until_s + 1
        assert code and (full or node.host.name in self.damaged), f"{node.name} exits by itself with {code}"
