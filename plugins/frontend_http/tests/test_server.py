"""The front end as a sheep has it: options, addresses, and its end."""

from __future__ import annotations

import http.client

import anyio
import pytest

from sheepdog.api import ConfigError, TransportError
from sheepdog.testing.certificates import Authority
from sheepdog_frontend_http import sheepdog_frontend
from sheepdog_frontend_http.options import Options, parse

from .served import Service


def test_the_classic_words():
    """What stood behind -r of the original means the same, in any order and letter case."""
    assert parse("") == Options("localhost", 8000, ("swift",))
    assert parse("port=8001,host=10.0.0.5,buffer=64M,swift") == Options("10.0.0.5", 8001, ("swift",))
    assert parse("s3, Swift, host=[::1],").drivers == ("s3", "swift")
    assert parse("anonymous").anonymous == "write" and parse("anonymous=READ").anonymous == "read"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("nonsense", "'nonsense' is not a valid driver name"),
        ("swift,swift", "swift driver is already enabled"),
        ("buffer=1M", "Invalid buffer option '1M': size must be between 4M and 1024M"),
        ("buffer=x", "Invalid buffer option 'x'"),
        ("port=70000", "port=70000 is not a valid port"),
        ("color=blue", "unknown option 'color=blue': use host="),
        ("tls-key=x", "tls-key= requires tls-cert="),
    ],
)
def test_words_of_no_sense(text, message):
    """The error says what is wrong, in the words of the original where it had some, and what can stand there."""
    with pytest.raises(ConfigError) as caught:
        sheepdog_frontend(text)
    assert message in str(caught.value)


def test_what_is_open_is_told():
    """The front end reports what anonymous clients may do, for the log of the sheep."""
    assert sheepdog_frontend("s3").permits == ""
    assert sheepdog_frontend("s3,anonymous=read").permits == "read every object"
    assert sheepdog_frontend("s3,anonymous").permits == "read and change every object"


def test_the_end_closes_everything():
    """Clients are disconnected, volumes closed, and the address is free for the next one."""
    with Service("swift,anonymous") as service:
        address = service.addresses[0]
        idle = http.client.HTTPConnection(address, timeout=20)
        idle.request("PUT", "/v1/acc")
        assert idle.getresponse().read() == b""
        idle.request("PUT", "/v1/acc/box")
        assert idle.getresponse().read() == b""
        with pytest.raises(TransportError, match="cannot listen"):
            Service(f"swift,port={address.rpartition(':')[2]}").run_here()

    assert idle.sock.recv(10) == b""
    idle.close()
    assert service.hypervolumes.open_count == 0
    with Service(f"swift,port={address.rpartition(':')[2]}", hypervolumes=service.hypervolumes) as again:
        assert again.addresses == (address,)


def test_a_sheep_without_hypervolumes():
    """An older core is told so, instead of failing with the first request."""
    from sheepdog.builtin.tcp import TcpTransport
    from sheepdog.testing.fakes.volumes import MemoryVolumes
    from sheepdog.testing.kits.frontend import make_context

    async def serve():
        await sheepdog_frontend("host=127.0.0.1,port=0").serve(
            make_context(MemoryVolumes(), TcpTransport()), task_status=anyio.TASK_STATUS_IGNORED
        )

    with pytest.raises(ConfigError, match="no hypervolumes"):
        anyio.run(serve)


def test_encrypted(tmp_path):
    """With a certificate it speaks HTTPS, over which the SDK sends unsigned chunks with checksums behind them."""
    import io

    authority = Authority(tmp_path / "ca")
    certificate, key = authority.issue("server")
    data = bytes(range(256)) * 40_000
    with Service(f"s3,tls-cert={certificate},tls-key={key}") as service:
        client = service.s3(scheme="https", verify=str(authority.ca))
        client.create_bucket(Bucket="box")
        sent = []
        client.meta.events.register("before-send.s3.PutObject", lambda request, **_: sent.append(dict(request.headers)))
        client.put_object(Bucket="box", Key="x", Body=io.BytesIO(data))

        assert client.get_object(Bucket="box", Key="x")["Body"].read() == data
        assert b"STREAMING-UNSIGNED-PAYLOAD-TRAILER" in str(sent[0]).encode()


def test_certificates_that_do_not_fit(tmp_path):
    """The sheep does not start with them, and says which."""
    certificate, _ = Authority(tmp_path / "one").issue("server")
    _, key = Authority(tmp_path / "two").issue("server")
    with pytest.raises(ConfigError, match=r"the certificate in .*server\.pem"):
        Service(f"s3,tls-cert={certificate},tls-key={key}").run_here()


def test_buckets_as_hosts():
    """With a domain the host can name the bucket, and the path its object."""
    with Service("s3,anonymous,domain=Objects.Example") as service:

        def ask(method, path, host, body=b""):
            connection = http.client.HTTPConnection(service.addresses[0], timeout=20)
            connection.request(method, path, body=body, headers={"Host": host})
            answer = connection.getresponse()
            connection.close()
            return answer.status

        assert ask("PUT", "/", "box.objects.example:8000") == 200
        assert ask("PUT", "/dir/x", "box.objects.example", b"x") == 200
        assert ask("HEAD", "/box/dir/x", "objects.example") == 200
        assert ask("HEAD", "/dir/x", "other.objects.example") == 404
