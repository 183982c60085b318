"""The library counts time by the raw clock of the hardware, from which NTP moves ``time.monotonic`` away."""

import time


def test_election_after_a_long_uptime(monkeypatch, tmp_path, make_voters):
    """The voters replace a leader that has stopped, although the two clocks are minutes apart."""
    real = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: real() + 600)
    voters = make_voters(tmp_path / "voters")
    leader = next(filter(None, (server.status()["leader"] for server in voters.servers.values())))

    voters.stop(voters.addresses.index(leader))

    deadline_s = real() + 30
    while any(server.status()["leader"] in (None, leader) for server in voters.servers.values()):
        assert real() < deadline_s, "no other leader was elected"
        time.sleep(0.02)
