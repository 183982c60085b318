"""The safety rules, each checked at the moment when it could break (docs/internals/testing.md, "The simulation").

A broken rule would only rarely reach a guest, because that takes a second fault at the right moment. So the rules
compare what the cluster has promised (``ledger``) with what a power cut would leave of its disks (``stored``). They
only look: they change nothing, take no time and draw no random number. A damaged host is not judged.
"""

from .acknowledgements import Acknowledgements
from .coded_writes import check_coded_writes
from .departures import Departures
from .event_loop import EventLoop
from .families import Families
from .files import Files
from .healed import Healed
from .kills import Kills
from .orders import Orders
from .packs import Packs
from .raft import Raft
from .replicas import Replicas
from .returning_disks import ReturningDisks
from .snapshots import Snapshots
from .watch import Watch


class Rules:
    """Is made before the first node starts."""

    def __init__(self, world):
        self.watch = watch = Watch(world)
        self.healed = Healed(watch)
        self.raft = Raft(world)
        Packs(watch)
        Files(watch)
        EventLoop(watch)
        Orders(watch)
        Departures(watch)
        ReturningDisks(watch)
        Families()
        check_coded_writes()
        self.now, self.acknowledgements = watch.now, Acknowledgements(watch, Replicas(watch))
        Snapshots(watch, self.acknowledgements)
        Kills(watch, self.acknowledgements)
