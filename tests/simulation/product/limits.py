"""The one place that says which combinations of faults are not drawn, and which are judged more weakly.

A host is *exposed* from the start of a fault until the cluster is healthy again, and after damage (bad bits, missing
files or disk errors) for the rest of the run. Wrong bytes are never excused. After each round, the cluster must heal
and serve all data.

What no release can promise:

* With more exposed hosts than the redundancy tolerates, guests wait until those hosts are back. They get no error. An
  outage of all hosts at once exposes none.
* If the network separates two hosts, the cluster may drop the one without the fault, and the other then has the only
  current replica. That excuses no error, but such a *bystander* counts as exposed when damage is drawn with it.
* While a disk is full, and until the nodes have tried it again, a change may fail with ENOSPC.
* After a fault, a flush of a write-back volume may report that cached writes are lost.
* A gateway trusts a client for 3 s after the last packet of its machine. A guest whose machine vanishes without closing
  its connection continues elsewhere only after that time.
* At most one host has damaged Raft files, and never the only voter.
* A bad bit in a pack is not combined with damage to other files, which may hold the checksum that would reveal it.
* Damage strikes only while the exposed hosts are within the tolerance, because it could otherwise hit the only replica
  of a write. After bad bits, other hosts may be absent beyond the tolerance. After missing files they may not, since a
  node can still write to an open file that is gone, and neither after errors of a whole disk, which it may give up.

Not simulated at all: TLS, and with it the effect of a member's wrong clock on certificates (wrong clocks themselves are
drawn without limit); splicing.
"""

from sheepdog.daemon.repair.recovery.transfer.missing import ROOM_RETRY_S
from sheepdog.toolkit.net.streams import HEARD_MS

from .hosts import BASE
from .plan import WITNESS, WRITE_BACK

ROOM_AGAIN_S = 2 * ROOM_RETRY_S
TAKEOVER_S = HEARD_MS / 1000


def bystanders(world, host, fault):
    """The hosts that the cluster may drop instead of this one.

    It never drops its only voter, and of two storage hosts that cannot reach each other's port it may drop either.
    """
    storing = {one.name for one in world.members() if one.layout != WITNESS}
    only_voter = world.voters == 1 and host is world.hosts[0]
    is_pair = len(storing) == 2 and host.name in storing
    applies = (fault == "cut_off" and only_voter) or (fault == "block_port" and (only_voter or is_pair))
    return storing - {host.name} if applies else set()


def may_expose(world, hosts, *, damage, others=frozenset()):
    """Whether a fault on these hosts may be drawn now. ``others`` are its bystanders."""
    exposed = len(world.exposed | hosts)
    if len(world.damaged | (hosts if damage else set())) > world.plan.tolerance:
        return False
    if damage or world.lacks_files:
        return len(world.exposed | hosts | world.bystanders | others) <= world.plan.tolerance
    return exposed <= world.plan.tolerance or world.reckless


def excuses_lost_writes(world, image):
    return image.kind == WRITE_BACK and world.was_disturbed


def excuses_no_space(world, began_s):
    return began_s < world.full_until_s + ROOM_AGAIN_S


def may_damage(world, host, path, *, bit):
    """Whether this file of a node may get a bad bit, or else disappear. If so, that counts as done."""
    if len(world.exposed | world.bystanders) > world.plan.tolerance:
        return False
    if "/raft/" in path:
        return world.voters > 1 and _choose(world, "raft", host)
    if path.endswith(".pack"):
        return not bit or _choose(world, "checksums", "needed")
    return _choose(world, "checksums", "lost")


def may_fail(world, host, path):
    """As ``may_damage``, for errors of reads and writes, after which a node may give the file up."""
    return path.startswith((BASE, "/srv/disk")) and may_damage(world, host, path, bit=False)


def _choose(world, subject, choice):
    """The first choice about a subject holds for the whole run."""
    return world.choices.setdefault(subject, choice) == choice
