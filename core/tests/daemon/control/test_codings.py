"""All members agree on the plugin that encodes a volume's shards, and a sheep that disagrees cannot join."""

import cbor2
import pytest

from sheepdog.daemon.schemes import Coding
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.results import Result

from .world import machines

pytestmark = pytest.mark.anyio

POLICY = 0x11  # 2:1
EC = Coding("ec", 1)


async def bind(sheep, plugin=""):
    """The plugin that new volumes get, or why they cannot be made."""
    order = {"do": "coding", "policy": POLICY, "plugin": plugin, "room": bytes(1000)}
    answer = cbor2.loads((await sheep.ask(VOLUME_ORDER, body=cbor2.dumps(order))).body)
    return answer.get("plugin") or answer["why"]


async def test_the_first_volume_decides():
    """Its byte is recorded on all members and survives their restart, and a sheep without that plugin is refused."""
    async with machines() as world:
        sheep = await world.start_all(0, 1, coders=("ec",))
        await sheep[0].format(copies=2)
        assert (await sheep[1].new_vdi(b"first", copy_policy=POLICY))[0] == Result.SUCCESS
        assert [one.state.codings for one in sheep] == [{POLICY: EC}] * 2

        stranger = world.start(2, coders=("acme",))
        await stranger.ended.wait()
        assert "need the redundancy plugin ec (form 1); try: pip install" in str(stranger.error)
        await world.agreed(*sheep)

        await world.stop(*sheep)
        sheep = await world.start_all(0, 1, coders=("acme", "ec"))
        await world.agreed(*sheep)
        assert [one.state.codings for one in sheep] == [{POLICY: EC}] * 2
        assert await bind(sheep[0]) == "ec"
        assert "use ec in this cluster, and so must new ones" in await bind(sheep[0], "acme")


async def test_several_know_the_byte():
    """No volume is created before the operator has chosen a plugin, which every member must have."""
    async with machines() as world:
        first, second = await world.start_all(0, 1, coders=("acme", "ec"))
        await first.format(copies=2)
        assert (await first.new_vdi(b"v", copy_policy=POLICY))[0] == Result.INVALID_PARMS
        assert "0x11 is claimed by acme and ec" in await bind(second)
        assert "'nosuch' is not installed" in await bind(second, "nosuch")
        assert await bind(second, "acme") == "acme"
        assert (await first.new_vdi(b"v", copy_policy=POLICY))[0] == Result.SUCCESS

        await first.format(copies=2)  # another cluster, which may choose again
        (third,) = await world.start_all(2, coders=("ec",))
        assert "127.0.0.1:7002 does not have the redundancy plugin acme (form 1)" in await bind(first, "acme")
        assert await bind(third) == "ec"


async def test_volumes_from_before_the_record():
    """What a cluster of the original has is taken up once it runs."""
    async with machines() as world:
        sheep = await world.start_all(0, 1, coders=("ec",))
        await sheep[0].format(copies=2)
        await sheep[0].new_vdi(b"old", copy_policy=POLICY)
        await world.stop(*sheep)
        for one in sheep:
            one.disks.metadata = b""

        sheep = await world.start_all(0, 1, coders=("ec",))
        await world.until(lambda: all(one.state.codings == {POLICY: EC} for one in sheep), "the record")
