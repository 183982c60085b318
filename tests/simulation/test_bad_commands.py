"""A malformed management command fails alone: the node keeps running, and stores nothing that it cannot read again."""

import json
from pathlib import Path

import cbor2
import pytest
import trio

from sheepdog.errors import InvalidParameters
from sheepdog.model.schedule import Schedule
from sheepdog.wire import extensions
from sheepdog.wire.commands import DECLARED
from sheepdog.wire.header import FLAG_WRITE, Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op

from .managing import MiB, on_cluster

CIRCLE: list = []
CIRCLE.append(CIRCLE)
HOURLY = json.loads(Schedule("hourly").pack())


def test_odd_values(caplog):
    """Each opcode with a CBOR body refuses numbers, cycles, depths and sizes that no command has."""

    async def scenario(simulation, one, two):
        client = simulation.client("admin")
        for value in (1 << 40000, CIRCLE, json.loads("[" * 50 + "]" * 50), [0] * 100_000, bytes(3 * MiB)):
            for opcode in (extensions.VOLUME_ORDER, extensions.ACCESS, extensions.DRIVER_REPLACE):
                fields = [value, value] if opcode == extensions.DRIVER_REPLACE else {"do": "delete", "name": value}
                body = cbor2.dumps(fields, value_sharing=value is CIRCLE).ljust(4096, b"\0")
                answer = await client.request(Request(opcode, proto=SHEEP_PROTO_VER, flags=FLAG_WRITE, body=body))

                assert (answer.result or cbor2.loads(answer.body)["result"]) == InvalidParameters.result
        assert await one.list_volumes() == []

    on_cluster(scenario, nodes=2)
    assert not [record for record in caplog.records if record.exc_info]


def test_long_bodies():
    """A classic control request with a body of megabytes is refused before its handler sees it."""

    async def scenario(simulation, one, two):
        for opcode in (Op.NEW_VDI, Op.TRACE_ENABLE, extensions.VOLUMES_AWAY):
            proto = SHEEP_PROTO_VER if opcode >= 0x80 else 2
            request = Request(opcode, proto=proto, flags=FLAG_WRITE, body=b"name".ljust(3 * MiB, b"\0"))

            assert (await simulation.client("admin").request(request)).result == InvalidParameters.result

    on_cluster(scenario, nodes=2)


@pytest.mark.parametrize("tag", [b"x" * 256, b"\xff\0" * 200, b"a\0b"])
def test_tags_that_do_not_fit(tag):
    """A tag never spills into the fields behind it, where the size and the redundancy of the volume are."""

    async def scenario(simulation, one, two):
        volume = await one.create_volume("a", MiB)
        body = cbor2.dumps({"do": "snapshot", "names": [b"a"], "tag": tag}).ljust(4096, b"\0")
        request = Request(extensions.VOLUME_ORDER, proto=SHEEP_PROTO_VER, flags=FLAG_WRITE, body=body)

        answer = await simulation.client("admin").request(request)

        assert (answer.result or cbor2.loads(answer.body)["result"]) == InvalidParameters.result
        assert (await two.get_volume("a"), await two.list_snapshots("a")) == (volume, [])

    on_cluster(scenario, nodes=2)


def test_odd_settings():
    """A text that the members' parsers or jobs would fail on is not stored."""

    async def scenario(simulation, one, two):
        channel = simulation.nodes[0].sheep.control.channel
        volume = await one.create_volume("a", MiB)
        for subject, text in (
            ("labels", "[" * 4000),
            ("labels", '{"a": "\\ud800"}'),
            ("limit", '{"iops": Infinity, "bandwidth": 0, "burst_s": 1}'),
            ("limit", '{"iops": -1, "bandwidth": 0, "burst_s": 1}'),
            ("schedule", json.dumps(HOURLY | {"since": "now"})),
            ("schedule", json.dumps(HOURLY | {"every": "9" * 400})),
            ("schedule", json.dumps(HOURLY | {"retention": {"last": "all"}})),
            ("task", json.dumps(HOURLY | {"command": 5})),
            ("schedule-run", '{"due": 1e18}'),
            ("backed-up", '{"time": NaN, "where": ""}'),
            ("renamed", "0-ffffffffffff"),
        ):
            with pytest.raises(InvalidParameters):
                await channel.send("set", {"changes": [[subject, b"a", text, None]]})
        await trio.sleep(30)

        assert await two.list_volumes() == [volume]

    on_cluster(scenario, nodes=2)


def test_a_bucket_does_not_replace_a_disk():
    """The object service deletes leftovers of its own by name. A disk volume of such a name stays."""

    async def scenario(simulation, one, two):
        hypervolumes, disk = simulation.nodes[0].sheep.hypervolumes, await one.create_volume("s3/data", MiB)
        await hypervolumes.create("s3/left")

        await hypervolumes.delete("s3/left")
        with pytest.raises(InvalidParameters):
            await hypervolumes.delete("s3/data")

        assert await two.list_volumes() == [disk]

    on_cluster(scenario, nodes=2)


def test_declared_commands_are_served_and_documented():
    """No declaration lacks a handler, or its row in the reference."""
    reference = (Path(__file__).parents[2] / "docs/reference/wire-protocol.md").read_text()

    async def scenario(simulation, one, two):
        assert [name for name in DECLARED if not simulation.nodes[0].sheep.control.commands.knows(name)] == []

    on_cluster(scenario, nodes=2)
    assert [name for name in DECLARED if f"`{name}`" not in reference] == []
