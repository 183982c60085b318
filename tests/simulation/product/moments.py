"""Moments in the middle of an operation that takes several durable steps. A fault may wait for one.

Such an operation takes a few milliseconds, so a fault that strikes at a random time would hardly ever interrupt it.
"""

from collections import Counter
from functools import partial
from typing import NamedTuple

from sheepdog.daemon.control.catalog.deletions import Deletions
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.data.objects.leases import Leases
from sheepdog.daemon.data.storage.write_log import CodedLog
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog_store_packs import moving
from sheepdog_store_packs.commits import LoggedDisk

from .rules import hooks
from .system.kernel import Waiters, kernel

PATIENCE_S = 5.0


class Kind(NamedTuple):
    """
    :param calls: each is an owner and the name of its function.
    :param commands: they lead to these calls. Otherwise the guests do.
    :param skipped_max: so many calls may pass, so that a fault does not always meet the first step.
    """

    calls: tuple
    commands: tuple = ()
    skipped_max: int = 2


KINDS = {
    "coded write": Kind(((CodedLog, "_apply"),), skipped_max=0),
    "large write": Kind(((LoggedDisk, "_flush_intents"),)),
    "checkpoint": Kind(((LoggedDisk, "checkpoint"), (moving, "_copy"))),
    "lease": Kind(((Leases, "grant"), (Leases, "release"))),
    "child": Kind(((ChildMaker, "_write"),), ("snapshot", "clone", "roll_back", "expire"), 3),
    "deletion": Kind(
        ((Deletions, "_return_references"), (Deletions, "_end"), (VdiTable, "spend")),
        ("delete_snapshot", "delete", "expire"),
    ),
}


class Moments:
    """Is made before the first node starts."""

    def __init__(self, world):
        self._world = world
        self._hosts = {name: [] for name in KINDS}  # one for each call
        self._waiters = Waiters()
        self._shards = Counter()  # by coded change, those that have begun to apply it
        for name, kind in KINDS.items():
            for owner, function in kind.calls:
                hooks.before(owner, function, partial(self._reached, name))

    def _is_torn_by_a_crash(self, _, change, *, durable):
        """The log lacks the new bytes, and this shard is the last to get them, or sometimes the last but one."""
        self._shards[(record := change.record).number] += 1
        return durable and self._shards[record.number] >= len(record.nodes) - record.number % 4 // 3

    def _reached(self, name, *arguments, **options):
        if name != "coded write" or self._is_torn_by_a_crash(*arguments, **options):
            self._hosts[name].append(kernel.current.process.host)
            self._waiters.wake_all()

    def wait(self, name, chance):
        """Brings such a moment about. Returns its host, or None if it does not come in time."""
        world, kind, hosts = self._world, KINDS[name], self._hosts[name]
        number, until_s = len(hosts) + chance.randint(0, kind.skipped_max), kernel.now + PATIENCE_S
        if kind.commands:
            world.commands.ask_for(kind.commands)
        for _ in range(0 if kind.commands else 6):
            world.burst(3)
            if self._waiters.wait_for(lambda: len(hosts) > number, 0.2):
                break
        if not self._waiters.wait_for(lambda: len(hosts) > number, max(0, until_s - kernel.now)):
            return None
        world.count("moment", name)
        return hosts[number]
