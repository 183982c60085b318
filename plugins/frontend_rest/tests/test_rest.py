"""The REST API of real sheep, with tokens from the real dog."""

import copy
import json
import os
import ssl
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import cbor2
import pytest

from sheepdog.api import Role
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.wire.extensions import ACCESS

pytestmark = [pytest.mark.processes]

MiB = 1 << 20


@pytest.fixture(scope="module")
def admin(site):
    return site.caller(token=site.token("admin"))


def audited(site):
    return [json.loads(line) for line in next(site.cluster.sheep[0].directory.rglob("audit.log")).open()]


def test_life_of_a_volume(site, admin):
    """Each step answers with the record, by name and by id, and dog sees the result."""
    status, volume = admin("POST", "/volumes", {"name": "life", "size_bytes": 8 * MiB, "labels": {"team": "web"}})
    by_id = f"/volumes/{volume['id']}"
    assert (status, admin("POST", "/volumes", {"name": "life", "size_bytes": 8 * MiB})) == (201, (201, volume))
    assert admin("GET", "/volumes/life") == admin("GET", by_id) == (200, volume)
    _, (first,) = admin("POST", "/snapshots", {"volumes": ["life"], "tag": "first"})
    site.cluster.dog("vdi", "write", "life", "4096", "4", input=b"data")
    admin("POST", "/snapshots", {"volumes": [volume["id"]], "tag": "second"})

    assert admin("GET", f"/snapshots/life@second/changes?base={first['id']}")[1] == {
        "items": [{"offset": 4096, "length": 4096, "zero": False}], "next": None,
    }  # fmt: skip
    assert admin("POST", "/snapshots/life@2/clone", {"name": "life/clone"})[0] == 201
    assert admin("POST", "/volumes/life/flatten")[1]["what"] == "flattening of life"
    assert "needs 17 zones" in str(admin("POST", f"{by_id}/move", {"redundancy": "16:1"}))
    assert admin("POST", f"/snapshots/{first['id']}/rollback")[0] == 200
    assert admin("POST", f"{by_id}/resize", {"size_bytes": 16 * MiB})[1]["size_bytes"] == 16 * MiB
    assert admin("POST", f"{by_id}/rename", {"name": "name:odd"})[1]["name"] == "name:odd"
    assert admin("PATCH", "/volumes/name:name:odd/labels", {"set": {"a": "b"}, "remove": ["team"]}) == (200, {"a": "b"})
    assert admin("PATCH", f"{by_id}/limits", {"iops": 500})[1]["iops"] == 500
    assert admin("PUT", f"{by_id}/cache", {"write_back": True}) == (204, None)
    assert admin("PUT", f"{by_id}/attachments/192.0.2.7") == (200, {"hosts": ["192.0.2.7"], "shared": False})
    assert admin("PUT", f"{by_id}/attachments/192.0.2.8")[1]["error"] == "AttachmentConflict"
    assert admin("DELETE", by_id)[0] == 409
    assert admin("DELETE", f"{by_id}/attachments/192.0.2.7")[1]["hosts"] == []
    status, job = admin("DELETE", by_id)

    assert (status, admin("GET", f"/jobs/{job['id']}")[0], admin("DELETE", by_id)[0]) == (202, 200, 404)
    assert site.cluster.dog("vdi", "read", "life/clone", "4096", "4").stdout == b"data"
    assert [one["tag"] for one in admin("GET", "/snapshots?volume=name:name:odd")[1]["items"]] == ["first", "second"]


def test_a_job_keeps_its_outcome(admin):
    """Cancelling a job that is done changes nothing."""
    admin("POST", "/volumes", {"name": "base", "size_bytes": MiB})
    admin("POST", "/snapshots", {"volumes": ["base"], "tag": "s"})
    admin("POST", "/snapshots/base@s/clone", {"name": "flat"})
    path = f"/jobs/{admin('POST', '/volumes/flat/flatten')[1]['id']}"
    wait_until(lambda: admin("GET", path)[1]["finished"], "the flattening")

    assert admin("POST", f"{path}/cancel")[1]["state"] == "done"
    assert "flattening of flat" in [job["what"] for job in admin("GET", "/jobs?finished=true")[1]["items"]]
    assert admin("POST", "/jobs/move-1/cancel")[0] == admin("POST", "/jobs/move-1/resume")[0] == 404
    assert admin("POST", f"{path}/resume")[1]["state"] == "done"


def test_trash(site, admin):
    """A deleted volume can be restored until it is purged, unless it was deleted permanently."""
    assert admin("PUT", "/trash-retention", {"seconds": 3600}) == (204, None)
    assert admin("GET", "/trash-retention") == (200, {"seconds": 3600})
    _, volume = admin("POST", "/volumes", {"name": "bin", "size_bytes": MiB})
    admin("DELETE", "/volumes/bin")
    assert [one["id"] for one in admin("GET", "/trash")[1]["items"]] == [volume["id"]]
    assert admin("POST", f"/trash/{volume['id']}/restore?name=back")[1]["name"] == "back"
    admin("DELETE", "/volumes/back")
    assert admin("POST", f"/trash/{volume['id']}/purge")[0] == 202
    assert admin("POST", f"/trash/{volume['id']}/restore")[0] == 404
    admin("POST", "/volumes", {"name": "bin", "size_bytes": MiB})
    admin("DELETE", "/volumes/bin?permanent=true")
    assert admin("GET", "/trash")[1]["items"] == []
    admin("PUT", "/trash-retention", {"seconds": 0})


def test_disk_classes_and_versions(site, admin):
    """A volume is created in a class and moved out of it, and an unknown class is the caller's mistake."""
    new = {"name": "classed", "size_bytes": MiB}
    assert admin("POST", "/volumes", new | {"disk_class": "tape"})[0] == 422
    assert admin("POST", "/volumes", new | {"disk_class": "ssd"})[1]["disk_class"] == "ssd"
    assert admin("GET", "/capacity")[1]["classes"]["ssd"]["provisioned_bytes"] == MiB

    status, job = admin("POST", "/volumes/classed/move", {"disk_class": "any"})

    assert (status, job["what"]) == (202, "move of classed to class any")
    assert admin("GET", "/volumes/classed")[1]["disk_class"] == ""
    assert "disk-classes" in admin("GET", "/versions")[1]["on"]
    site.cluster.wait_recovered()
    admin("DELETE", "/volumes/classed")


def test_pages_and_odd_names(site, admin):
    """Pages cover each volume once, also one whose name is not UTF-8."""
    names = ["page-a", "page-ü <b>", os.fsdecode(b"page-\xff")]
    for name in names:
        site.cluster.dog("vdi", "create", name, "1M")
    seen, after = [], ""
    while after is not None:
        _, page = admin("GET", f"/volumes?prefix=page-&limit=2&after={after}")
        seen.append([volume["name"] for volume in page["items"]])
        after = page["next"]
    _, nodes = admin("GET", "/nodes?limit=1")

    assert seen == [names[:2], names[2:]]
    assert admin("GET", f"/volumes/{quote(names[1])}")[0] == 200
    assert [node["state"] for node in admin("GET", f"/nodes?after={nodes['next']}")[1]["items"]] == ["serving"]
    assert admin("PUT", f"/hosts/{site.cluster.address(1)}/drain")[1]["error"] == "Unsafe"  # two copies on two nodes
    assert (admin("GET", "/capacity")[0], len(admin("GET", "/hosts")[1]["items"])) == (200, 2)
    assert admin("GET", "/health")[1]["serving"] is True


def test_tokens(site, admin):
    """A token works on every node within its role, scope and quota, until it is revoked."""
    secret = site.token("tenant", "--prefix", "t-", "--quota", "2M")
    tenant, reader = site.caller(token=secret, index=1), site.caller(token=site.token("reader", "--role", "Client"))
    admin("POST", "/volumes", {"name": "not-yours", "size_bytes": MiB})

    answers = [tenant("POST", "/volumes", {"name": name, "size_bytes": 2 * MiB}) for name in ("t-a", "t-b", "x")]
    assert [(status, body.get("error")) for status, body in answers] == [
        (201, None), (403, "QuotaExceeded"), (403, "NotPermitted"),
    ]  # fmt: skip
    assert [volume["name"] for volume in tenant("GET", "/volumes")[1]["items"]] == ["t-a"]
    assert [tenant("DELETE", "/volumes/not-yours")[0], tenant("POST", "/tokens", {"name": "more"})[0]] == [404, 403]
    assert [reader(*one)[0] for one in (("GET", "/nodes"), ("DELETE", "/volumes/t-a"), ("GET", "/tokens"))] == [
        200,
        403,
        403,
    ]
    listed = site.cluster.dog("token", "list", "--json").stdout
    assert {one["name"]: one["quota_bytes"] for one in json.loads(listed)}["tenant"] == 2 * MiB
    assert b"t-*" in site.cluster.dog("token", "list").stdout

    site.cluster.dog("token", "revoke", "tenant")
    assert tenant("GET", "/volumes")[0] == 401
    for words, code in ((("revoke", "tenant"), 5), (("create", "admin"), 3), (("create", "a b"), 64)):
        assert site.cluster.dog("token", *words, check=False).returncode == code
    stored = b"".join(
        path.read_bytes() for path in site.cluster.base.rglob("*") if path.name in ("metadata", "settings", "audit.log")
    )
    assert b"tenant" in stored and secret[-64:].encode() not in stored + listed


def test_terms_of_a_token(site):
    """dog gives a token ceilings, lists and an expiry, shows them, and explains mistakes."""
    terms = ("--max-iops", "2k", "--max-bandwidth", "10M", "--redundancy", "1,2", "--class", "SSD", "--expires", "2d")
    tenant = site.caller(token=site.token("bound", "--prefix", "b-", *terms, "--share", "Volumes=2k,bytes=1M"))

    _, volume = tenant("POST", "/volumes", {"name": "b-a", "size_bytes": MiB})

    assert (volume["limits"]["iops"], volume["limits"]["bandwidth"], volume["disk_class"]) == (2000, 10 * MiB, "ssd")
    assert tenant("GET", "/quota") == (200, {"held_bytes": MiB, "quota_bytes": None})
    share = tenant("GET", "/share")[1]
    assert (share["volumes"], share["bytes"]["limit"]) == ({"held": 1, "limit": 2000}, MiB)
    for text in ("\ud800", "\udc80"):
        assert tenant("POST", "/volumes", {"name": "b-b", "size_bytes": MiB, "passphrase": text})[0] == 422
    assert tenant("GET", "/whoami")[1]["redundancies"] == ["1", "2"]
    assert (
        b"redundancy 1 or 2, class ssd, at most 2000 volumes, at most 1048576 bytes"
        in site.cluster.dog("token", "list").stdout
    )
    for wrong in (("--expires", "30"), ("--max-iops", "many"), ("--redundancy", "3:1"), ("--share", "cows=1")):
        assert site.cluster.dog("token", "create", "wrong", *wrong, check=False).returncode == 64


@pytest.mark.slow
@pytest.mark.parametrize("credential", ["token", "certificate"])
def test_revoked_while_a_node_is_frozen(site, credential):
    """Requests that reach a frozen node after the revocation change nothing when it wakes up."""
    rest = f"127.0.0.1:0,tls-cert={site.directory}/server.pem,tls-ca={site.ca}"
    with SheepCluster(3, options=("--rest", rest), setup="init") as cluster, ThreadPoolExecutor(4) as threads:
        cluster.format()
        own = copy.copy(site)
        own.cluster = cluster
        secret = own.token("leaked") if credential == "token" else own.certificate(Role.ADMINISTRATOR, "leaked")
        call = own.caller(index=2, **{credential: secret})
        assert [call("POST", "/volumes", {"name": name, "size_bytes": MiB})[0] for name in "abcd"] == [201] * 4
        cluster.pause(2)
        if credential == "token":
            cluster.dog("token", "revoke", "leaked")
        else:  # dog would first wait for the frozen member
            with cluster.connect(timeout_s=120) as connection:
                connection.request(ACCESS, body=cbor2.dumps({"do": "revoke", "keys": ["name leaked"]}))
        requests = [threads.submit(call, "DELETE", f"/volumes/{name}") for name in "abcd"]
        cluster.resume(2)

        assert all(request.exception() or request.result()[0] in (401, 403, 503) for request in requests)
        cluster.wait_recovered()
        assert len(json.loads(cluster.dog("vdi", "list", "--json").stdout)) == 4


def test_certificates(site, admin):
    """An administrator's certificate may change, a client's sees its volumes, and a revoked one is refused."""
    operator = site.caller(certificate=site.certificate(Role.ADMINISTRATOR, "alice"))
    guest = site.caller(certificate=site.certificate(Role.CLIENT, "guest", [b"guest-disk"]))

    assert operator("POST", "/volumes", {"name": "guest-disk", "size_bytes": MiB})[0] == 201
    assert operator("DELETE", "/volumes/guest-disk", Origin="https://elsewhere.example")[0] == 403
    assert [volume["name"] for volume in guest("GET", "/volumes")[1]["items"]] == ["guest-disk"]
    assert [guest("DELETE", "/volumes/guest-disk")[0], guest("GET", "/health")[0]] == [403, 403]
    assert operator("GET", "/whoami", Authorization="Bearer wrong")[0] == 401
    assert ("administrator alice", "REST POST /v1/volumes name=guest-disk size_bytes=1048576", "ok") in [
        (line["who"], line["what"], line["result"]) for line in audited(site)
    ]

    site.cluster.dog("cluster", "revoke", "-f", "--name", "alice")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        operator("GET", "/volumes")


def test_bad_requests(site, admin):
    """Each has a JSON error with the cause, and neither the answer nor the audit log repeats a passphrase."""
    nobody = site.caller()
    new = {"name": "bad", "size_bytes": MiB}
    answers = [
        nobody("POST", "/volumes", b"{not json"),
        admin("POST", "/volumes", b"{not json"),
        admin("POST", "/volumes", b"[" * 100_000),
        admin("POST", "/volumes", b'{"name": "\\ud800", "size_bytes": 512}'),
        admin("POST", "/volumes", {**new, "size": 1, "passphrase": "hunter2"}),
        admin("POST", "/volumes", {**new, "redundancy": "3:1"}),
        admin("POST", "/volumes", b" " * 300_000),
        admin("POST", "/volumes", dict.fromkeys(map(str, range(5000)))),
        admin("GET", "/volumes?limit=5000"),
        admin("GET", "/nothing"),
        admin("PUT", "/health"),
    ]

    assert [status for status, _ in answers] == [401, 422, 400, 422, 422, 422, 413, 413, 422, 404, 405]
    assert all(body["message"] and not body["retryable"] for _, body in answers)
    assert "body.size" in answers[4][1]["message"]
    assert "hunter2" not in json.dumps([answers, audited(site)])
    assert nobody("GET", "/openapi.json")[1]["components"]["schemas"]["Volume"]["properties"]["id"]["description"]
