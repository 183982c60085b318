"""The oldest member finds the certificate of a joiner expired. Only the host that is at fault stays outside."""

import ssl

import pytest
import trio
from tests.support.simulation.cluster import SimulationFailed, simulate

from sheepdog.daemon.control.cluster import joining, messages
from sheepdog.daemon.data.requests.trust import EXPIRED
from sheepdog.errors import NotTrusted

from .outages import Scene

YEAR_S = 400 * 86400


def expired():
    error, cause = NotTrusted("its certificate has expired"), ssl.SSLCertVerificationError()
    cause.verify_code, error.__cause__ = EXPIRED, cause
    return error


async def restart_third(simulation, monkeypatch, skews):
    """Node 0 is the oldest member, and the only one that checks certificates."""

    async def distrusted(*_):
        return expired()

    scene = await Scene(simulation).build(4, 3)
    monkeypatch.setattr(joining, "distrusted", distrusted)
    scene.sheep(0).control.membership._speaks |= messages.TLS
    for node, skew_s in zip(scene.nodes, skews, strict=False):
        node.clock.skew_s = skew_s
    await simulation.kill(3)
    await simulation.settled()
    await scene.start(3)
    await trio.sleep(30)
    return scene


def members(scene):
    present = {member.id for member in scene.sheep(1).state.members}
    return [node.number for node in scene.nodes if node.node.id in present]


@pytest.mark.parametrize("skew_s", [YEAR_S, -YEAR_S])
def test_the_host_with_the_wrong_clock_leaves(monkeypatch, skew_s):
    """The joiner is admitted, and that host returns when its clock is corrected."""

    async def scenario(simulation):
        scene = await restart_third(simulation, monkeypatch, [skew_s])
        assert members(scene) == [1, 2, 3]

        scene.sheep(0).control.membership._speaks &= ~messages.TLS
        scene.nodes[0].clock.skew_s = 0
        await trio.sleep(30)
        assert members(scene) == [0, 1, 2, 3] and await scene.read() == {b"1"}

    simulate(1, scenario, setup="init")


@pytest.mark.parametrize("skews", [(), (0, YEAR_S)], ids=["all clocks right", "another clock wrong"])
def test_an_expired_certificate_is_refused(monkeypatch, skews):
    """No member leaves while another one agrees with its clock."""

    with pytest.raises(SimulationFailed, match="JoinRefused: its certificate has expired"):
        simulate(1, lambda simulation: restart_third(simulation, monkeypatch, skews), setup="init")
