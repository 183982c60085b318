"""The original's deployment: nginx passes requests to the port of the sheep by FastCGI."""

from __future__ import annotations

import http.client
import random
import shutil
import socket
import subprocess
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service

from .test_clients import Service

pytestmark = pytest.mark.processes

MiB = 1024 * 1024
ORIGINAL = """
    fastcgi_param REQUEST_METHOD $request_method;
    fastcgi_param CONTENT_LENGTH $content_length;
    fastcgi_param DOCUMENT_URI   $document_uri;
    fastcgi_param HTTP_RANGE     $http_range;
    fastcgi_param FORCE          $http_force;
"""
WITH_QUERY = ORIGINAL + "fastcgi_param REQUEST_URI $request_uri; fastcgi_request_buffering off;"


@pytest.fixture(scope="module")
def service():
    """One sheep with two ports: the first lets anonymous clients write, the second does not."""
    options = ("-r", "host=127.0.0.1,port=0,swift,s3,anonymous", "-r", "host=127.0.0.1,port=0,s3,swift")
    with SheepCluster(1, copies=1, options=options) as cluster:
        cluster.format()
        service = Service(cluster)
        lines = [line for line in cluster.sheep[0].log_tail(1_000_000).splitlines() if "http service listen at" in line]
        service.ports = {"(swift, s3)" in line: line.partition("listen at ")[2].split()[0] for line in lines}
        yield service


@contextmanager
def nginx(upstream, parameters):
    """``(status, headers, body) = ask(method, path, body, headers)`` through a private nginx on a Unix socket."""
    program = shutil.which("nginx")
    if program is None:
        missing_service("no nginx here (Debian: apt-get install nginx)")
    with tempfile.TemporaryDirectory(prefix="nginx-") as directory:  # short, for the path of the socket
        root = Path(directory)
        temporary = "".join(
            f"{kind}_temp_path {root}/{kind};" for kind in ("client_body", "fastcgi", "proxy", "scgi", "uwsgi")
        )
        (root / "nginx.conf").write_text(
            f"daemon off; master_process off; pid {root}/pid; lock_file {root}/lock; error_log stderr; events {{}}"
            f"http {{ access_log off; {temporary} server {{ listen unix:{root}/socket; client_max_body_size 0;"
            f"location / {{ fastcgi_pass {upstream}; {parameters} }} }} }}"
        )

        def connect():
            client = socket.socket(socket.AF_UNIX)
            client.settimeout(100)
            if client.connect_ex(str(root / "socket")):
                client.close()
                return None
            return client

        def ask(method, path, body=b"", headers=None):
            with closing(http.client.HTTPConnection("gateway")) as connection:
                connection.sock = connect()
                connection.request(method, path, body, headers or {})
                answer = connection.getresponse()
                return answer.status, {name.lower(): value for name, value in answer.getheaders()}, answer.read()

        with subprocess.Popen([program, "-p", directory, "-c", str(root / "nginx.conf")]) as server:
            try:
                wait_until(lambda: (client := connect()) is not None and client.close() is None, "nginx to listen")
                yield ask
            finally:
                server.terminate()


def test_the_original_configuration(service):
    """Accounts, containers, large and chunked uploads, ranges, appends and forced deletions work as they did."""
    data = random.Random(1).randbytes(9 * MiB)
    path = "/v1/media/clips/2026/take%207%25.mov"
    with nginx(service.ports[True], ORIGINAL) as ask:
        assert [ask("PUT", one)[0] for one in ("/v1/media", "/v1/media/clips", "/v1/media/clips")] == [201, 201, 202]
        assert ask("PUT", path, iter([data[:5], data[5:]]))[0] == 201
        assert ask("GET", path)[::2] == (200, data)
        assert ask("GET", path, None, {"Range": "bytes=100-199"})[::2] == (200, data[100:200])
        assert ask("HEAD", path)[1]["content-length"] == str(len(data))
        assert ask("GET", "/v1/media/clips")[2] == b"2026/take 7%.mov\n"
        assert ask("HEAD", "/v1/media")[1]["x-account-bytes-used"] == str(len(data))
        assert ask("PUT", "/v1/media/clips/broken", b"half", {"FLAG": "append"})[0] == 201
        assert ask("DELETE", "/v1/media/clips/broken")[0] == 409
        assert ask("DELETE", "/v1/media/clips/broken", None, {"Force": "true"})[0] == 204
        assert ask("PUT", "/v1/media/none/x", data)[0] == 404


def test_s3_needs_the_query(service):
    """The original configuration drops the query, without which a deletion of tags would be that of the object."""
    s3 = service.s3()
    s3.create_bucket(Bucket="tagged")
    s3.put_object(Bucket="tagged", Key="x", Body=b"x")

    with nginx(service.ports[True], ORIGINAL) as ask:
        status, _, body = ask("DELETE", "/tagged/x?tagging")

    assert (status, b"REQUEST_URI" in body) == (501, True)
    assert s3.head_object(Bucket="tagged", Key="x")["ContentLength"] == 1


def test_authentication_is_the_same(service):
    """Without ``anonymous`` a request needs a token or a signature, and both pass through nginx."""

    def signed(method, path, body=b""):
        request = AWSRequest(method, f"http://gateway{path}", data=body, headers={"Content-Type": "text/plain"})
        S3SigV4Auth(Credentials(service.key, service.secret), "s3", "us-east-1").add_auth(request)
        return ask(method, path, body, dict(request.headers))

    with nginx(service.ports[False], WITH_QUERY) as ask:
        assert (ask("GET", "/v1/s3")[0], ask("PUT", "/signed")[0]) == (401, 403)
        assert (signed("PUT", "/signed")[0], signed("PUT", "/signed/a%2Bb", b"data")[0]) == (200, 200)
        assert b"<Key>a+b</Key>" in signed("GET", "/signed?list-type=2&prefix=a")[2]
        token = ask("GET", "/auth/v1.0", None, {"X-Auth-User": "alice", "X-Auth-Key": service.secret})[1][
            "x-auth-token"
        ]
        assert ask("PUT", "/v1/s3/signed/chunks", iter([b"a", b"b"]), {"X-Auth-Token": token})[0] == 201
        assert signed("GET", "/signed/chunks")[::2] == (200, b"ab")
