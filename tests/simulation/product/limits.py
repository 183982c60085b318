"""The one place that says which combinations of faults are not drawn, and which are judged more weakly.

A host is *exposed* from the start of a fault until the cluster is healthy again, and after damage (bad bits or missing
files) for the rest of the run. Wrong bytes are never excused. After each round, the cluster must heal and serve all
data.

What no release can promise:

* With more exposed hosts than the redundancy tolerates, guests may get errors until those hosts are back. An outage of
  all hosts at once exposes none.
* While a disk is full, and until the nodes have tried it again, a change may fail with ENOSPC.
* The only Raft voter of a cluster keeps its Raft files intact.

Limits of today's product. Each has a switch here, to be turned on with the change that lifts it:

* ``REPAIR_BY_BLOCK``. Repair works on whole objects, so a bad bit and an absent host can cost a block that still has an
  intact copy. Damage therefore counts against the tolerance as the loss of its whole host does, and no fault is drawn
  that would exceed the tolerance together with it. With the switch, other hosts may be absent beyond that.

Not simulated at all: TLS, and with it the effect of a member's wrong clock on certificates (wrong clocks themselves are
drawn without limit); io_uring and splicing; disks that return errors; write-back and encrypted volumes.
"""

REPAIR_BY_BLOCK = False

ROOM_AGAIN_S = 65.0  # a node that had no room for an object tries again within this time


def may_expose(world, hosts, *, damage):
    """Whether a fault on these hosts may be drawn now."""
    exposed = len(world.exposed | hosts)
    if len(world.damaged | (hosts if damage else set())) > world.plan.tolerance:
        return False
    if damage or (world.damaged and not REPAIR_BY_BLOCK):
        return exposed <= world.plan.tolerance
    return exposed <= world.plan.tolerance or world.reckless


def excuses_errors(world):
    return len(world.exposed) > world.plan.tolerance


def excuses_no_space(world, began_s):
    return began_s < world.full_until_s + ROOM_AGAIN_S


def may_damage(world, path):
    """Whether this file of a node may get bad bits or disappear."""
    return "/raft/" not in path or world.voters > 1
