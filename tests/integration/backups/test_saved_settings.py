"""``dog cluster settings`` carries tokens, attachments and schedules from one real cluster to another."""

import json
import time

import pytest

from sheepdog.client.management import Client, NotPermitted, Retention, Scope
from sheepdog.model.attachments import Attachments

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NQN = "nqn.2014-08.org.example:host1"
ATTACHED = {
    "one": Attachments((NQN,)),
    "caf\udce9": Attachments((NQN, f"{NQN}b"), shared=True),
    "fenced": Attachments(),
}


@pytest.fixture(scope="module")
def cluster(start_cluster):
    made = start_cluster(1)
    made.format()
    return made


@pytest.fixture
def api(cluster):
    with cluster.connect(timeout_s=120) as connection:
        yield Client(connection.request)


def settings(cluster, *words):
    done = cluster.dog("cluster", "settings", *map(str, words), check=False)
    return done.returncode, (done.stdout + done.stderr).decode(errors="surrogateescape")


def restore(cluster, file, *words):
    code, text = settings(cluster, "restore", file, "--json", *words)
    return code, {one["name"]: one["result"] for one in json.loads(text)}


def test_save_and_restore(cluster, api, tmp_path):
    """A new cluster accepts the old tokens and fences the same hosts. A restore can be repeated, and undoes nothing."""
    file = tmp_path / "settings.json"
    for name, its in ATTACHED.items():
        api.create_volume(name, 1 << 20)
        for host in its.hosts or (NQN,):
            api.attach(name, host, shared=its.shared)
    api.detach("fenced", None)
    token = api.create_token("web", prefix="wéb-", quota_bytes=1 << 30, lifetime_s=86400)
    revoked, (allowed, _) = api.create_token("x"), api.list_tokens()
    api.revoke_token("x")
    api.schedule_snapshots(["one", "db-*"], keep=Retention(yearly=3))
    api.schedule_snapshots(labels={"team": "db"}, keep=Retention(yearly=2))
    api.schedule_command("offsite", "cluster check", every="year")
    schedules = [(one.name, one.command, one.keep) for one in api.list_schedules()]

    assert [settings(cluster, "save", file)[0] for _ in range(2)] == [0, 0]
    content = file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600 and token[-64:] not in content

    cluster.dog("cluster", "format", "-f", "-c", "1", "--thin")
    assert settings(cluster, "save", file)[0] == 3 and file.read_text() == content  # as cron would
    for name in list(ATTACHED)[1:]:
        api.create_volume(name, 1 << 20)
    planned = restore(cluster, file, "--dry-run")
    assert (api.list_tokens(), api.list_attachments(), api.list_schedules()) == ([], {}, [])
    assert restore(cluster, file) == planned and (planned[0], planned[1]["one"]) == (5, "no-volume")

    api.create_volume("one", 1 << 20)
    code, results = restore(cluster, file)
    assert (code, results.pop("one"), set(results.values())) == (0, "restored", {"present"})
    assert (api.check_token(token), api.check_token(revoked)) == (allowed, None)
    assert api.list_attachments() == ATTACHED
    assert [(one.name, one.command, one.keep) for one in api.list_schedules()] == schedules

    api.revoke_token("web")
    api.detach("one", NQN)
    code, text = settings(cluster, "restore", file)
    assert code == 3 and "token web: not restored" in text and "attachments one: not restored" in text
    assert (api.check_token(token), api.list_attachments()["one"]) == (None, Attachments())


def test_tenants_keep_their_attachments(cluster, api, tmp_path):
    """After a restore, a tenant can undo what it had done itself, and nothing that the operator had done."""
    file, names, other = tmp_path / "settings.json", ("t-own", "t-mixed", "t-fenced", "t-barred"), f"{NQN}b"
    with cluster.connect(timeout_s=120) as connection:
        tenant = Client(connection.request, scope=Scope(prefix="t-"))
        for name in names:
            api.create_volume(name, 1 << 20)
        api.attach("t-mixed", other, shared=True)
        api.attach("t-fenced", other)
        api.detach("t-fenced", other)
        for name in names:
            tenant.attach(name, NQN, shared=True)
        tenant.attach("t-barred", other, shared=True)
        api.detach("t-barred", other)
        attached = api.list_attachments()
        assert settings(cluster, "save", file)[0] == 0
        for name in names:
            api.detach(name, None)
            api.delete_volume(name)
            api.create_volume(name, 1 << 20)

        assert [restore(cluster, file)[0] for _ in range(2)] == [0, 0]
        assert api.list_attachments() == attached
        for name in names[:3]:
            tenant.detach(name, NQN)
        tenant.unrestrict("t-own")
        for name, host in (("t-mixed", other), ("t-barred", NQN)):
            with pytest.raises(NotPermitted):
                tenant.detach(name, host)
        with pytest.raises(NotPermitted):
            tenant.unrestrict("t-fenced")


def test_bad_files(cluster, api, tmp_path):
    """Nothing is restored from a file with a fault, and a save destroys nothing."""
    file, fields = tmp_path / "file", {"role": "client", "prefix": "", "labels": {}, "quota_bytes": None, "created": 1}
    good = {"format": "sheepdog-settings", "version": 1, "cluster": "1", "time": time.time(), "attachments": {}}
    good |= {"tokens": {"new": fields | {"digest": "ab" * 32}}, "snapshot_schedules": {}, "command_schedules": {}}
    command = {"every": "daily", "at": {}, "retention": {}, "command": "vdi delete one"}
    for content, message in (
        (json.dumps(good)[:-9], "is not complete and valid JSON"),
        ("[]", "was not written by"),
        (json.dumps(good | {"version": 2}), "use a newer dog"),
        (json.dumps(good | {"time": 1e300}), "is damaged at its header"),
        (json.dumps(good | {"tokens": {"new": {"digest": "ab" * 32}}}), "is damaged at 'new' in tokens"),
        (json.dumps(good | {"command_schedules": {"c": command}}), "is damaged at 'c' in command_schedules"),
        (json.dumps(good | {"attachments": {"v": {"hosts": ["?"], "shared": False}}}), "at 'v' in attachments"),
        (json.dumps(good | {"tenants": {"v": {"hosts": [], "restricted": True}}}), "at 'v' in tenants"),
    ):
        file.write_text(content)
        code, text = settings(cluster, "restore", file)
        assert code == 2 and message in text and "abab" not in text
    file.write_text(json.dumps(good), encoding="utf-16")
    file.chmod(0o666)
    assert settings(cluster, "restore", file)[0] == 1
    assert "new" not in [token.name for token in api.list_tokens()]
    assert restore(cluster, file, "-f") == (0, {"new": "restored"})
    api.create_volume("v", 1 << 20)
    file.write_text(json.dumps(good | {"attachments": {"v": {"hosts": ["127.0.0.2"], "shared": False}}}))
    assert restore(cluster, file, "-f") == (1, {"v": "failed", "new": "present"})  # the cluster refuses that address

    assert [settings(cluster, "save", "-f", path)[0] for path in (tmp_path, tmp_path / "unmounted" / "file")] == [2, 2]
    assert list(tmp_path.iterdir()) == [file]
