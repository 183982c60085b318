"""The agreement on one history, on a Corosync in memory that falls apart, from seeds.

``SHEEPDOG_COROSYNC_SEEDS=FIRST,COUNT`` chooses others.
"""

from __future__ import annotations

import os
import random
from collections import deque

from sheepdog.api import GroupMember, GroupState, Left
from sheepdog.testing.kits.cluster import kit_node
from sheepdog_cluster_corosync.history import History
from sheepdog_cluster_corosync.ring import Formed, Heard, Members, Quorum, Reason

FIRST, COUNT = map(int, os.environ.get("SHEEPDOG_COROSYNC_SEEDS", "0,10").split(","))
SESSION_S = 4.0
STEP_S = 0.02
ALIVE = 0.8  # of the session time, as the toolkit has it


class Sheep:
    """A session as the driver runs it: it joins, talks, and gives up when it had no contact for its session time."""

    def __init__(self, world, node, number):
        self.world, self.node = world, node
        self.process = (node, number)
        self.id = number.to_bytes(16)
        self.inbox = deque()
        self.record = kit_node(number)
        self.history = History(self.id, SESSION_S, self.say, lambda: world.now_s)
        self.history.connect()
        self.contact_s = None
        self.over = False
        self.awake_s = 0.0
        self.ticked_s = world.now_s
        self.sent = self.offered = 0
        self.view = None

    def say(self, data):
        self.world.batchers[self.node].append((self.process, data))

    @property
    def alive(self):
        return not self.over and self.contact_s is not None and self.world.now_s - self.contact_s < ALIVE * SESSION_S

    def step(self, rng):
        now_s = self.world.now_s
        if self.over or now_s < self.awake_s:
            return
        if self.contact_s is not None and now_s - self.contact_s > SESSION_S:
            self.end()
            return
        history = self.history
        while self.inbox and rng.random() < 0.8:
            tidings = self.inbox.popleft()
            match tidings:
                case Members():
                    history.change(tidings)
                case Formed():
                    history.form(tidings)
                case Quorum():
                    history.vote(tidings)
                case Heard(process, data):
                    history.hear(process, data)
            if history.lost:
                self.end()
                return
        if now_s - self.ticked_s > 0.1:
            history.tick()
            self.ticked_s = now_s
        while (record := history.next()) is not None:
            was_member = history.joined
            event = history.state.apply(record)
            if was_member or history.joined:
                self.world.took_effect(history._line, history.applied, record, event)
            if was_member and not history.joined:
                self.end()
                return
        if history.joined:
            self.contact_s = max(filter(None, (self.contact_s, history.proved_s)), default=now_s)
        if history.view is not None and (history.view != self.view or history.accepted >= self.offered):
            self.view = history.view
            if not history.joined:
                self.offered = history.offer(GroupState.join_record(GroupMember(self.id, self.record, (4000,)), b""))
            elif rng.random() < 0.3:
                self.sent += 1
                self.offered = history.offer(GroupState.send_record(self.id, self.sent, b"%d" % self.sent))

    def end(self):
        """The session is over, and its process leaves the group."""
        self.over = True
        self.world.leave(self, Reason.LEFT)


class World:
    """Daemons that form rings; each ring has one order, and its members may have heard different parts of it."""

    def __init__(self, seed, nodes=4, sheep=(0, 1, 2)):
        self.rng = random.Random(seed)
        self.now_s = 100.0
        self.nodes = range(nodes)
        self.batchers = {node: deque() for node in self.nodes}
        self.number = dict.fromkeys(self.nodes, 0)
        self.ring = {}  # of each node
        self.order = {}  # of each ring: what was said, or who left
        self.heard = dict.fromkeys(self.nodes, 0)
        self.group = {node: frozenset() for node in self.nodes}  # as the processes of a node know it
        self.sheep = []
        self.returns = []  # when the daemon of a sheep is there again
        self.effects = {}
        self.left = 0
        self.form([set(self.nodes)])
        for node in sheep:
            self.join(node)

    def took_effect(self, line, position, record, event):
        """Checks that there is one history, and that no removed member still considers itself alive."""
        assert self.effects.setdefault((line, position), record) == record, f"two histories at {position}"
        if isinstance(event, Left):
            self.left += 1
            ghosts = [sheep for sheep in self.sheep if sheep.record.id == event.node.id and sheep.alive]
            assert not ghosts, f"{event.node.id.text} is counted out and does not know"

    def join(self, node):
        sheep = Sheep(self, node, len(self.sheep) + 1)
        self.sheep.append(sheep)
        self.batchers[node].append((sheep.process, None))

    def leave(self, sheep, reason):
        sheep.over = True
        self.batchers[sheep.node].append((sheep.process, reason))

    def tell(self, node, tidings):
        for sheep in self.sheep:
            if sheep.node == node and sheep.process in self.group[node] and not sheep.over:
                sheep.inbox.append(tidings)

    def hear(self, node):
        """The next of the order of its ring reaches a node."""
        process, what = self.order[self.ring[node]][self.heard[node]]
        self.heard[node] += 1
        if isinstance(what, bytes):
            self.tell(node, Heard(process, what))
            return
        if what is None:
            self.group[node] |= {process}
            if process[0] == node:
                newcomer = next(sheep for sheep in self.sheep if sheep.process == process)
                newcomer.inbox.append(Formed(self.number[node], self.ring[node]))
                newcomer.inbox.append(Quorum(2 * len(self.ring[node]) > len(self.nodes), self.number[node]))
            self.tell(node, Members(self.group[node]))
        else:
            self.group[node] -= {process}
            self.tell(node, Members(self.group[node], ((process, what),)))

    def restart(self, node):
        """The daemon of a node ends, in order or not, and comes back some time later."""
        rng, ring = self.rng, self.ring[node]
        sheep = [sheep for sheep in self.sheep if sheep.node == node and not sheep.over]
        if rng.random() < 0.5:
            self.order[ring] += [(each.process, Reason.PROCESS_DOWN) for each in sheep]
            for other in ring[:-1]:
                while self.heard[other] < len(self.order[ring]):
                    self.hear(other)
        del self.ring[node]
        self.batchers[node].clear()
        self.group[node] = frozenset()
        parts = {}
        for other, name in self.ring.items():
            parts.setdefault(name, set()).add(other)
        self.form([*parts.values(), {node}])
        for each in sheep:
            each.inbox.clear()
            each.history.disconnect()
            self.returns.append((self.now_s + rng.choice((0.2, 1.0, 5.0)), each))

    def form(self, parts):
        """The network falls into these parts."""
        for part in parts:
            companions = {}
            for node in sorted(part):
                companions.setdefault(self.ring.get(node), []).append(node)
            for ring, together in companions.items():  # who stays together has heard the same
                if ring is None:
                    continue
                order, most = self.order[ring], max(self.heard[node] for node in together)
                for node in together:
                    while self.heard[node] < most:
                        self.hear(node)
                    # messages that no process has received are sent again
                    self.batchers[node].extendleft(reversed([item for item in order[most:] if item[0][0] == node]))
            number = max(self.number[node] for node in part) + 4
            name = (*sorted(part), number)
            everybody = frozenset(process for node in part for process in self.group[node] if process[0] == node)
            for together in companions.values():
                for node in together:
                    stay = frozenset(process for process in self.group[node] if process[0] in together)
                    gone = tuple((process, Reason.NODE_DOWN) for process in sorted(self.group[node] - stay))
                    self.group[node] = stay
                    if gone:
                        self.tell(node, Members(stay, gone))
                    if everybody != stay:
                        self.group[node] = everybody
                        self.tell(node, Members(everybody))
            self.order[name] = []
            for node in part:
                self.ring[node], self.heard[node], self.number[node] = name, 0, number
            for node in part:
                self.tell(node, Formed(number, frozenset(part)))
                self.tell(node, Quorum(2 * len(part) > len(self.nodes), number))

    def step(self):
        rng = self.rng
        self.now_s += STEP_S
        for return_ in [return_ for return_ in self.returns if return_[0] <= self.now_s]:
            self.returns.remove(return_)
            if not return_[1].over:
                return_[1].history.connect()
                self.batchers[return_[1].node].append((return_[1].process, None))
        for node in self.nodes:
            if self.batchers[node] and rng.random() < 0.8:
                self.order[self.ring[node]].append(self.batchers[node].popleft())
        for node in self.nodes:
            while self.heard[node] < len(self.order[self.ring[node]]) and rng.random() < 0.8:
                self.hear(node)
        for sheep in self.sheep:
            sheep.step(rng)

    def run(self, steps):
        for _ in range(steps):
            self.step()

    def trouble(self):
        """Something happens."""
        rng = self.rng
        living = [sheep for sheep in self.sheep if not sheep.over]
        match rng.randrange(8):
            case 0 | 1 | 2:
                parts = [set(), set(), set()]
                for node in self.nodes:
                    parts[rng.choice((0, 0, 1, 1, 2))].add(node)
                self.form([part for part in parts if part])
            case 3:
                self.form([set(self.nodes)])
            case 4 if living:
                self.leave(rng.choice(living), Reason.PROCESS_DOWN)
            case 5 if living:
                rng.choice(living).awake_s = self.now_s + rng.choice((0.5, 2.0, 6.0))
            case 6 | 7:
                self.restart(rng.choice(self.nodes))
        if len(living) < 4:
            self.join(rng.choice(self.nodes[:3]))


def test_one_history():
    """Whatever falls apart, hangs and dies, there is one history; and when all is well again all are members."""
    left = 0
    for seed in range(FIRST, FIRST + COUNT):
        world = World(seed)
        try:
            for _ in range(40):
                world.run(world.rng.choice((2, 10, 50, 150)))
                world.trouble()
            world.form([set(world.nodes)])
            world.run(800)
            living = [sheep for sheep in world.sheep if not sheep.over]

            assert living and all(sheep.history.joined and sheep.alive for sheep in living)
            assert len({(sheep.history._line, sheep.history.view) for sheep in living}) == 1
            assert {member.node.id for member in living[0].history.state.members.values()} == {
                sheep.record.id for sheep in living
            }
        except AssertionError as error:
            error.add_note(f"SHEEPDOG_COROSYNC_SEEDS={seed},1")
            raise
        left += world.left

    assert left >= COUNT, "too little happened"
