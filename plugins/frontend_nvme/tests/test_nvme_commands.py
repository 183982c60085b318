"""NVM and admin commands on one path."""

from __future__ import annotations

import logging
import random
from struct import pack, unpack_from

import pytest
from tests.support.nvme_host import DISCOVERY_NQN, HOST_NQN, blocks

from sheepdog.api import (
    InvalidParameters,
    KeyMissing,
    NotAttached,
    SheepdogError,
    StoreError,
    StoreFull,
    Throttled,
    TransportError,
    VdiLocked,
    VdiNotFound,
)
from sheepdog_frontend_nvme import controllers, deallocation
from sheepdog_frontend_nvme.options import parse

KiB, MiB = 1 << 10, 1 << 20
FUA = 1 << 30


def status(queue, opcode, *dwords, **fields):
    return queue.completion(queue.submit(opcode, *dwords, **fields))[1:3]


@pytest.mark.parametrize(
    ("length", "digests"), [(512, False), (8 * KiB, False), (512 * KiB, False), (512, True), (20 * KiB, True)]
)
def test_data_arrives(nodes, length, digests):
    """Data reaches the volume and comes back, in the capsule or on request, with and without digests."""
    host, data = nodes.host(digests=digests), random.Random(1).randbytes(length)

    host.write(4 * MiB - 512, data)

    assert nodes.volumes.content("disk")[4 * MiB - 512 :][:length] == data
    assert host.read(4 * MiB - 512, length) == data


def test_full_queue(nodes):
    """A full queue of commands completes, in any order."""
    host = nodes.host()
    nodes.volumes.hold()
    cids = [host.submit_write(index * 4096, bytes([index]) * 4096) for index in range(127)]
    nodes.until(lambda: nodes.volumes.held == 127)

    nodes.call(lambda: nodes.volumes.let_go(newest_first=True))

    assert [host.io.next_completion()[:2] for _ in cids] == [(cid, 0) for cid in reversed(cids)]
    assert host.read(0, 127 * 4096) == b"".join(bytes([index]) * 4096 for index in range(127))


def test_flush_and_force_unit_access(nodes):
    """Flush, and a change with Force Unit Access, complete only after the volume was flushed."""
    host = nodes.host()
    host.write(0, bytes(512))
    assert nodes.volumes.unflushed("disk") == 1
    host.io.call(0x00, nsid=0xFFFFFFFF)
    assert nodes.volumes.unflushed("disk") == 0

    host.io.call(0x01, 0, 0, FUA, nsid=1, data=bytes(512))
    assert nodes.volumes.unflushed("disk") == 0
    host.io.call(0x08, 0, 0, FUA, nsid=1)
    assert nodes.volumes.unflushed("disk") == 0


def test_zeroes_and_deallocation(nodes):
    """Write Zeroes and each range of a deallocation affect exactly their blocks. Mere hints change nothing."""
    host = nodes.host()
    host.write(0, b"x" * 4096)
    ranges = pack("<4xIQ", 1, 3) + pack("<4xIQ", 0, 4) + pack("<4xIQ", 2, 5)

    host.io.call(0x09, 2, 0b011, nsid=1, data=ranges)
    assert host.read(0, 4096) == b"x" * 4096
    host.io.call(0x08, *blocks(512, 512), nsid=1)
    host.io.call(0x09, 2, 0b100, nsid=1, data=ranges.ljust(4096, b"\xff"))

    assert host.read(0, 4096) == b"".join(bytes([byte]) * 512 for byte in b"x\0x\0x\0\0x")


def test_invalid_nvm_commands(nodes):
    """Each invalid command gets the final status that the specification names, and changes nothing."""
    io, end = nodes.host().io, 16 * MiB // 512

    assert status(io, 0x0D, nsid=1) == (0x01, True)  # a reservation
    assert status(io, 0x05, nsid=1, data=bytes(512)) == (0x01, True)  # compare
    assert status(io, 0x02, 0, 0, 0, nsid=2, length=512) == (0x0B, True)
    assert status(io, 0x02, 0, 0, 1, nsid=1, length=512) == (0x0F, True)
    assert status(io, 0x02, *blocks(0, MiB), nsid=1, length=MiB) == (0x02, True)
    assert status(io, 0x01, *blocks(0, MiB), nsid=1, data=bytes(MiB)) == (0x02, True)
    assert status(io, 0x01, end - 1, 0, 1, nsid=1, data=bytes(1024)) == (0x80, True)
    assert status(io, 0x02, 0xFFFFFFFF, 0xFFFFFFFF, 0, nsid=1, length=512) == (0x80, True)
    assert status(io, 0x08, end, 0, 0, nsid=1) == (0x80, True)
    assert status(io, 0x09, 1, 4, nsid=1, data=pack("<4xIQ4xIQ", 1, 0, 1, end)) == (0x80, True)
    assert status(io, 0x09, 1, 4, nsid=1, data=bytes(16)) == (0x0F, True)
    assert status(io, 0x7F, 0, 0x14, 0) == (0x01, True)  # properties belong to the admin queue
    assert nodes.volumes.calls == []


def test_invalid_admin_commands(nodes):
    """Unsupported admin commands, structures, logs and features are refused by their own statuses."""
    admin = nodes.host().admin

    assert status(admin, 0x80) == (0x01, True)  # format
    assert status(admin, 0x06, 0x55, length=4096) == (0x02, True)
    assert status(admin, 0x06, 0, nsid=2, length=4096) == (0x0B, True)
    assert status(admin, 0x06, 1, length=512) == (0x0F, True)
    assert status(admin, 0x02, 0x70, length=4) == (0x109, True)
    assert status(admin, 0x02, 0x02, 0, 1024, length=4) == (0x02, True)
    assert status(admin, 0x0A, 0x7E) == (0x02, True)
    assert status(admin, 0x09, 0x06, 0) == (0x10E, True)
    assert status(admin, 0x09, 0x0B | 1 << 31, 0) == (0x10D, True)
    assert status(admin, 0x0C) == (0x105, True)
    assert status(admin, 0x7F, 0, 0x20, nsid=4) == (0x02, True)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (StoreFull("full"), (0x81, True)),
        (NotAttached("no"), (0x20, True)),
        (InvalidParameters("shrunk"), (0x80, True)),
        (SheepdogError("disk"), (0x06, False)),
        (Throttled("limit"), (0x300, False)),
    ],
)
def test_errors_of_the_volume(nodes, error, expected):
    """A failed write tells the host the cause, and whether a retry can help."""
    host = nodes.host()
    nodes.volumes.fail_next("write", error)

    assert host.io.completion(host.submit_write(0, bytes(512)))[1:3] == expected


def test_lost_writes_are_final(nodes):
    """The host must not repeat a flush that reports lost writes. A write with FUA does not use the report up."""
    host = nodes.host()
    nodes.volumes.fail_next("flush", StoreError("lost"))
    assert status(host.io, 0x00, nsid=1) == (0x280, True)

    nodes.volumes.fail_next("flush", StoreError("lost"))

    assert status(host.io, 0x01, 0, 0, FUA, nsid=1, data=bytes(512)) == (0x280, True)
    assert [status(host.io, 0x00, nsid=1) for _ in range(2)] == [(0x280, True), (0, False)]


def test_an_unexpected_failure_costs_one_command(nodes, monkeypatch, caplog):
    """The command fails, and the connection stays usable."""
    host = nodes.host()
    monkeypatch.setattr(deallocation, "ranges", lambda *_: 1 / 0)
    caplog.set_level(logging.CRITICAL)

    assert status(host.io, 0x09, 0, 4, nsid=1, data=bytes(16)) == (0x06, False)
    assert host.read(0, 512) == bytes(512)


def test_a_late_queue_may_try_again(nodes):
    """Linux gives a path up for good after a final status, so a controller that has just ended does not cause one."""
    data = pack("<16sH238x256s256s256x", b"a test host", 77, nodes.nqn.encode(), HOST_NQN.encode())

    assert status(nodes.queue(), 0x7F, 1 << 16, 127, nsid=1, data=data) == (0x182, False)


def test_overlapping_ranges_are_deallocated_once():
    """The work for the largest command is that for the volume, in pieces."""
    pieces = list(deallocation._pieces([(0xFFFFFFFF, 8)] * 255 + [(16, 0)]))

    assert len(pieces) == 1026 and max(length for _, length in pieces) == deallocation.PIECE_BYTES
    assert sum(length for _, length in pieces) == (0xFFFFFFFF + 8) * 512


def test_the_whole_discovery_log_at_once(nodes):
    """One command reads a log of many records, as SPDK does."""
    subsystems = {nodes.nqn, *(nodes.paths.attach(f"disk{number}", HOST_NQN) for number in range(299))}
    host = nodes.host(subsystem=DISCOVERY_NQN)

    log = host.log(0x70, 601 * KiB)

    assert unpack_from("<8xQ", log) == (600,)
    assert {log[at + 256 : at + 512].rstrip(b"\0").decode() for at in range(KiB, len(log), KiB)} == subsystems


def test_persistent_discovery_takes_no_place_of_a_path(nodes):
    """Such connections need no secret, so they do not count towards ``max-connections``."""
    node = nodes.start(",max-connections=2")
    watchers = [nodes.host(node, DISCOVERY_NQN, keep_alive_ms=600_000) for _ in range(3)]
    assert all(unpack_from("<I", one.identify(1), 92) == (1 << 31,) and one.discover() for one in watchers)

    nodes.host(node).write(0, bytes(512))
    nodes.call(nodes.paths.attach, "second", HOST_NQN)

    assert [one.next_event() for one in watchers] == [0x70] * 3


@pytest.mark.parametrize(
    "error", [VdiNotFound("gone"), VdiLocked("elsewhere"), KeyMissing("key"), TransportError("cut")]
)
def test_lost_volume_ends_the_path(nodes, error):
    """When this node has lost the volume, the host gets no error that would keep it from trying its other paths."""
    host = nodes.host()
    nodes.volumes.fail_next("read", error)

    with pytest.raises(ConnectionError):
        host.read(0, 512)


def test_resize_is_an_event(nodes):
    """A resize completes the event request, and the log names the namespace once."""
    host = nodes.host()

    nodes.volumes.resize("disk", 32 * MiB + 100)

    assert host.next_event() == 0x04
    assert (host.log(0x04, 4096)[:8], host.log(0x04, 4096)[:8]) == (pack("<II", 1, 0), bytes(8))
    assert host.size_bytes() == 32 * MiB
    host.write(32 * MiB - 512, bytes(512))


def test_keep_alive_timer(nodes, monkeypatch):
    """A host that falls silent loses its controller, and the volume is closed."""
    monkeypatch.setattr(controllers, "KEEP_ALIVE_GRACE_S", 0)
    host = nodes.host()

    host.admin.call(0x09, 0x0F, 20)

    with pytest.raises(ConnectionError):
        host.io.next_completion()
    nodes.until(lambda: nodes.volumes.open_count == 0)


def test_reset_and_shutdown(nodes):
    """A reset ends the I/O queues and can be followed by new ones. A shutdown closes the volume."""
    host = nodes.host()
    host.admin.call(0x7F, 0, 0x14, 0)
    with pytest.raises(ConnectionError):
        host.io.next_completion()
    assert status(host.admin, 0x18) == (0x0C, True)

    host.admin.call(0x7F, 0, 0x14, 1)
    host.io = nodes.queue()
    host.io.connect(nodes.nqn, HOST_NQN, 4, host.controller)
    host.write(0, bytes(512))
    host.admin.call(0x7F, 0, 0x14, 1 | 1 << 14)

    assert host.admin.call(0x7F, 0, 0x1C, nsid=4).result & 0b1100 == 0b1000
    nodes.until(lambda: nodes.volumes.open_count == 0)


def test_discovery(nodes):
    """Discovery lists each volume of the host at each portal, and nothing to another host."""
    nodes.volumes.create("second", MiB)
    subsystems = [nodes.nqn, nodes.paths.attach("second", HOST_NQN)]
    nodes.paths.attach("disk", "nqn.2014-08.org.example:neighbour")
    nodes.start(",advertise=[2001:db8::1]:4420")
    portals = [*nodes.addresses[:2], "2001:db8::1:4420"]
    host = nodes.host(subsystem=DISCOVERY_NQN)

    assert sorted(host.discover()) == sorted((nqn, portal) for nqn in subsystems for portal in portals)
    assert status(host.admin, 0x02, 0x70 | 0xFFFF << 16, length=256 * KiB) == (0x02, True)  # strangers may ask, too
    assert host.log(0x70, 8192)[1000:3100] == host.log(0x70, 2100, 1000)
    assert nodes.host(subsystem=DISCOVERY_NQN, host="nqn.2014-08.org.example:other").discover() == []

    (generation,) = unpack_from("<Q", host.log(0x70, 16))
    nodes.call(nodes.paths.detach, "second", HOST_NQN)
    assert unpack_from("<QQ", host.log(0x70, 16)) == (generation + 1, 3)


@pytest.mark.parametrize(
    ("setting", "portal"),
    [
        ("10.0.0.1", "10.0.0.1:4420"),
        ("10.0.0.1:9", "10.0.0.1:9"),
        ("FD00::1", "[fd00::1]:4420"),
        ("[::1]:9", "[::1]:9"),
    ],
)
def test_advertised_portal(setting, portal):
    """The setting ``advertise`` replaces the address, and the port if it has one."""
    assert parse(f"4420, advertise={setting}").portal("0.0.0.0:4420") == portal
