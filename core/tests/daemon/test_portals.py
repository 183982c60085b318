"""The choice of the nodes that offer a volume by NVMe."""

from collections import Counter

from sheepdog.daemon.control.catalog.portals import Server, choose
from sheepdog.model.node import NodeId
from sheepdog.model.nvme import volume_uuid

VOLUMES = [volume_uuid(1, str(number)) for number in range(1200)]


def servers(count, zones):
    return [Server(NodeId.of(f"10.0.0.{n + 1}", 7000), n % zones, (f"10.1.0.{n + 1}:4420",)) for n in range(count)]


def test_spread():
    """Each volume is on three nodes in three zones, and every node is preferred for its share of the volumes."""
    offers = [choose(servers(12, 4), volume, []) for volume in VOLUMES]

    assert {len({one.zone for one in offer}) for offer in offers} == {3}
    assert all(60 < count < 140 for count in Counter(offer[0] for offer in offers).values())


def test_few_zones_and_nodes():
    """Without three zones there are still three paths, as far as there are nodes."""
    assert [len(set(choose(servers(count, 1), VOLUMES[0], []))) for count in (0, 2, 5)] == [0, 2, 3]


def test_own_node_first():
    """A node is the host's own by its cluster address or by that of a portal."""
    everyone = servers(12, 4)
    for address in ("10.0.0.5", "10.1.0.5"):
        own = [one for one in everyone if one.is_on(address)]

        assert {choose(everyone, volume, own)[0] for volume in VOLUMES[:50]} == {everyone[4]}


def test_a_new_node_moves_few():
    """A volume keeps its preferred node, unless the new one takes it."""
    *before, new = after = servers(13, 4)

    assert all(choose(after, volume, [])[0] in (new, choose(before, volume, [])[0]) for volume in VOLUMES)
