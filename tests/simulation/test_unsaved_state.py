"""A node does not act on state that it could not store, because its next start would not know of it."""

from unittest.mock import Mock

import pytest
import trio
from tests.support.simulation.cluster import SimulationFailed, simulate

from sheepdog.daemon.identity import CRASHED
from sheepdog.daemon.repair.recovery.records import notes
from sheepdog.errors import ConfigError

from .outages import Scene, survive_ends


def refuse(patch, owner):
    patch.setattr(owner, "save", Mock(side_effect=ConfigError("cannot write it: Input/output error")))


def test_failed_save_is_an_error(tmp_path, monkeypatch):
    """The caller learns that the state of recovery is not stored."""
    made = notes.FileNotes(str(tmp_path))
    monkeypatch.setattr(notes, "write_state_file", Mock(side_effect=OSError(5, "Input/output error")))

    with pytest.raises(ConfigError, match=r"recovery\.state: Input/output"):
        made.save()
    made.close()


def test_recovery_waits_for_its_state(monkeypatch):
    """The epoch does not become clean until the node has stored its check. Guests continue meanwhile."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(4, 2)
        with monkeypatch.context() as patch:
            refuse(patch, scene.nodes[0].notes)
            await simulation.kill(3)
            await trio.sleep(30)
            await scene.write(b"2")
            assert not scene.sheep(1).recovery.whole()
        await simulation.settled()

        assert await scene.read() == {b"2"}

    simulate(1, scenario)


def test_no_service_with_a_record_of_a_shutdown(monkeypatch):
    """After the next outage, that record would prove that no other host has newer data."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 2)
        await scene.shut_down()
        refuse(monkeypatch, scene.nodes[1].identity)
        await scene.start(0, 1, 2)

    survive_ends(monkeypatch)
    with pytest.raises(SimulationFailed, match="cannot write it"):
        simulate(1, scenario)


def test_generation_is_stored_later(monkeypatch):
    """A generation that the disk has refused is stored when it works again, also without another write."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        identity = scene.nodes[1].identity
        before = identity.record.generation
        with monkeypatch.context() as patch:
            refuse(patch, identity)
            await scene.write(b"2")
            await trio.sleep(10)
        await trio.sleep(10)

        assert identity.record.generation > before and identity.record.ending == CRASHED

    simulate(1, scenario)
