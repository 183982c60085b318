"""Checks that one node orders an object at a time (``daemon/data/objects/leases.py``).

Within an epoch, a node *claims* an object while it has a change of it on the way to the replicas, and while it believes
that it has a lease for it. No two nodes may claim the same object.
"""

from sheepdog.daemon.data.objects.direct_creations import DirectCreations
from sheepdog.daemon.data.objects.fanout import FanOut
from sheepdog.daemon.data.objects.volume_leases import HeldVolumes
from sheepdog.model.ids import VID_SHIFT

from ..system.kernel import kernel
from . import hooks


class Orders:
    def __init__(self, watch):
        self._watch = watch
        self._sending = {}  # by oid and ``FanOut``, the process and the epoch
        self._is_direct = False
        hooks.before(DirectCreations, "create", lambda *_: setattr(self, "_is_direct", True))
        hooks.after(DirectCreations, "create", lambda *_: setattr(self, "_is_direct", False))
        hooks.after(FanOut, "__init__", self._began)
        hooks.before(FanOut, "_end", lambda fan, *_: self._sending.get(fan._oid, {}).pop(fan, None))
        hooks.after(HeldVolumes, "_answered", self._leased)

    def _began(self, fan, state, _, oid, *__):
        """A direct creation replaces nothing, so it needs no order."""
        if not self._is_direct:
            self._sending.setdefault(oid, {})[fan] = self._watch.here(), state.epoch
            self._check(oid)

    def _leased(self, _, owner, *__):
        for oid in [oid for oid in self._watch.promises if oid >> VID_SHIFT == owner]:
            self._check(oid)

    def _check(self, oid):
        watch, epoch = self._watch, self._watch.here().sheep.state.epoch
        processes = [one for one in map(watch.running, watch.world.nodes()) if one and one.is_member]
        claims = {one.node.name: what for one in processes if (what := self._claim(one, oid, epoch))}
        said = " and ".join(f"{name} {what}" for name, what in claims.items())
        assert len(claims) < 2, f"two nodes order {oid:016x} in epoch {epoch}: {said}"

    def _claim(self, running, oid, epoch):
        if running.sheep.state.epoch != epoch:
            return ""
        if (running, epoch) in self._sending.get(oid, {}).values():
            return "changes it"
        leases = running.sheep.gateway.leases
        if oid in leases.held and oid not in leases._asking:
            kernel.marks["an object is leased"] += 1
            return "has its lease"
        for link, lease in leases.held_volumes._held.get(oid >> VID_SHIFT, {}).items():
            if lease.is_granted and oid not in lease.exceptions and running.key_of(oid)[0].primary_link is link:
                kernel.marks["a volume is leased"] += 1
                return "has the lease of its volume"
        return ""
