"""The observer understands whatever it may hear, and writes down what happens to a cluster."""

import pytest

import sheepdog_observer_sample
from sheepdog.testing.kits.observer import ObserverKit


class TestObserver(ObserverKit):
    @pytest.fixture
    def observer(self, tmp_path, monkeypatch):
        monkeypatch.setenv("SHEEPDOG_SAMPLE", str(tmp_path / "sheep.prom"))
        return sheepdog_observer_sample


def test_with_real_sheep(sheep_cluster, tmp_path, monkeypatch):
    """The file follows a sheep from its start to its end."""
    file = tmp_path / "sheep.prom"
    monkeypatch.setenv("SHEEPDOG_SAMPLE", str(file))
    cluster = sheep_cluster(1)
    cluster.format()
    assert file.read_text().splitlines() == ["sheepdog_epoch 1", "sheepdog_nodes 1", "sheepdog_up 1"]

    cluster.stop(0)
    assert "sheepdog_up 0" in file.read_text()
