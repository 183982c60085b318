"""``dog node remove --lost --force`` says what it gives up."""

from types import SimpleNamespace

import pytest

from sheepdog.model.hosts import NodeState
from sheepdog.toolkit.refusals import unsafe
from sheepdog_cli.dog.node import hosts


@pytest.mark.parametrize("loss", ["", "any wording"])
def test_the_loss_is_named_first(monkeypatch, capsys, loss):
    """dog forces the removal only if the cluster refuses it, and prints the reason before."""
    removals = []

    def remove_host(host, *, lost, force):
        if loss and not force:
            raise unsafe(loss)
        removals.append((lost, force, capsys.readouterr().err))
        return [NodeState(f"{host}:7000", 0, False, False, removed=True)]

    monkeypatch.setattr(hosts.management, "cluster", lambda _: SimpleNamespace(remove_host=remove_host))
    monkeypatch.setattr(hosts, "resolve_member", lambda _, host: host)

    hosts.remove(None, "10.0.0.2", lost=True, force=True, as_json=True)

    assert removals == [(True, True, "Warning: any wording\n") if loss else (True, False, "")]
