"""Health reports the paths that only a failover needs."""

from sheepdog.model.path_health import path_findings


def member(host, unconnected="", *, established=True):
    driver = {"answers_at": f"{host}:7100", "unconnected": unconnected}
    return {"serving": True, "established": established, "driver": driver}


def test_connection_between_voters():
    """Both ends report it, which makes one finding. A voter that is down or has just returned makes none."""
    answers = {"a:7000": member("a", "b:7100,c:7100,d:7100"), "b:7000": member("b", "a:7100")}
    answers["c:7000"] = member("c", established=False)

    ((text, advice),) = path_findings(answers)

    assert "a:7000 has no connection to the raft voter b:7100" in text and "port 7100" in advice
