"""``dog node remove --lost --force`` says what it gives up."""

from types import SimpleNamespace

import pytest

from sheepdog.model.hosts import NodeState
from sheepdog_cli.dog.node import hosts


@pytest.mark.parametrize("given_up", ["", "any wording"])
def test_the_loss_comes_from_the_answer(monkeypatch, capsys, given_up):
    """One request removes the host, and dog names the loss once for all its nodes."""
    requests = []

    def remove_host(host, **options):
        requests.append((host, options))
        return [NodeState(f"{host}:{port}", 0, False, False, removed=True, given_up=given_up) for port in (7000, 7001)]

    monkeypatch.setattr(hosts.management, "cluster", lambda _: SimpleNamespace(remove_host=remove_host))
    monkeypatch.setattr(hosts, "resolve_member", lambda _, host: host)

    hosts.remove(None, "10.0.0.2", lost=True, force=True, as_json=True)

    assert requests == [("10.0.0.2", {"lost": True, "force": True})]
    said = [line for line in capsys.readouterr().err.splitlines() if line.startswith("Giving up")]
    assert said == (["Giving up the newest writes: any wording."] if given_up else [])
