"""Several paths of one host to one volume."""

from __future__ import annotations

import pytest
from tests.support.nvme_host import PATH_ERROR

from sheepdog.api import SheepdogError
from sheepdog_frontend_nvme import controllers, server

OLD, NEW = b"o" * 512, b"n" * 512


def test_paths_present_one_namespace(nodes):
    """All nodes present the same identifiers. The first path is optimized, and any path reads and flushes."""
    first, second = nodes.host(0), nodes.host(1)
    first.write(0, NEW)

    assert first.identify(3, 1) == second.identify(3, 1) and first.identify(0, 1) == second.identify(0, 1)
    assert first.identify(1)[:78] == second.identify(1)[:78]
    assert second.read(0, 512) == NEW
    second.io.call(0x00, nsid=1)
    assert (first.is_optimized(), second.is_optimized()) == (True, False)


def test_write_moves_the_active_path(nodes):
    """A write on a standby path makes it the optimized one, and the former one is abandoned and reports that."""
    first, second = nodes.host(0), nodes.host(1)

    second.fail_over(0, NEW)

    assert first.next_event() == 0x0C
    assert (first.is_optimized(), second.is_optimized(), nodes.volumes.abandoned) == (False, True, 1)
    first.fail_over(512, NEW)
    assert second.read(0, 1024) == 2 * NEW


def test_unconfirmed_write_is_never_applied(nodes, monkeypatch):
    """A write on a standby path whose host is no longer there does not reach the volume."""
    monkeypatch.setattr(controllers, "CONFIRM_S", 0.05)
    active, lost = nodes.host(0), nodes.host(1)
    active.write(0, NEW)

    with pytest.raises(ConnectionError):
        lost.write(0, OLD)

    assert active.read(0, 512) == NEW


def test_earlier_event_request_confirms_nothing(nodes, monkeypatch):
    """An event request that the host sent before the node's notice, as a socket may hold it, is no confirmation."""
    _, lost = nodes.host(0), nodes.host(1)
    nodes.volumes.resize("disk", 32 << 20)
    lost.admin.next_completion()  # no request is outstanding now
    monkeypatch.setattr(controllers, "CONFIRM_S", 0.3)
    lost.submit_write(0, OLD)
    nodes.until(lambda: nodes.volumes.abandoned)

    with pytest.raises(ConnectionError):
        lost.admin.submit(0x0C)
        lost.io.next_completion()

    assert "write" not in nodes.volumes.calls


def test_abandoned_write_is_a_path_error(nodes):
    """A write that fails because another path took over is returned to the host for a retry."""
    first, second = nodes.host(0), nodes.host(1)
    (path,) = nodes.paths.active.values()
    pending = []
    path.writer.write = lambda offset, data, done: pending.append(done)
    cid = first.submit_write(0, OLD)
    nodes.until(lambda: pending)
    second.fail_over(0, NEW)

    nodes.call(pending[0], SheepdogError("abandoned"), None)

    assert first.io.completion(cid)[1:3] == (PATH_ERROR, False)


def test_overtaken_activation_returns_its_writes(nodes):
    """When a third path takes over before the host has confirmed the second, the second's writes go back unapplied."""
    _, second, third = nodes.host(0), nodes.host(1), nodes.host(0)
    cid = second.submit_write(0, OLD)
    nodes.until(second.is_optimized)

    third.fail_over(0, NEW)
    second.next_event()

    assert second.io.completion(cid).status == PATH_ERROR
    assert third.read(0, 512) == NEW


def test_lost_queue_gives_up_the_path(nodes):
    """The end of an I/O queue abandons the path's writes, and the next controller is active from its start."""
    first = nodes.host(0)

    first.io.close()

    nodes.until(lambda: nodes.volumes.abandoned)
    assert nodes.host(1).is_optimized() and not first.is_optimized()


def test_isolated_node_sends_its_hosts_away(nodes, monkeypatch):
    """A node that cannot serve disconnects its hosts, and refuses them with a status that allows a retry."""
    monkeypatch.setattr(server, "ISOLATED_S", 0.02)
    host = nodes.host()

    nodes.paths.serving = False

    with pytest.raises(ConnectionError):
        host.io.next_completion()
    queue = nodes.queue()
    assert queue.completion(queue.submit(0x7F, 0, 31, nsid=1, data=bytes(1024)))[1:3] == (0x181, False)
