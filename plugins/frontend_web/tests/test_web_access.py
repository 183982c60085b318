"""Who may do what, and what it costs to try."""

import json
import logging
import ssl

import anyio
import pytest

from sheepdog.api import TransportError
from sheepdog.builtin.tcp import TcpTransport
from sheepdog.testing.certificates import Authority
from sheepdog.testing.fakes.orders import MemoryOverview
from sheepdog.testing.kits.frontend import connect, drained, make_context, serving
from sheepdog_frontend_web.options import parse
from sheepdog_frontend_web.server import WebFrontEnd

from .conftest import TOKEN, Browser

pytestmark = pytest.mark.anyio
GiB = 1 << 30


async def test_without_a_token(site, volumes, caplog):
    """Without a token the page is read-only, and the log says how to allow changes."""
    with caplog.at_level(logging.INFO):
        async with site(token=False) as browser:
            page = await browser.get("/login")
            answer = await browser.post("/create", {"name": "x", "size": "1G", "number": "0" * 32, "word": ""})
            empty = await browser.post("/login", {"token": ""})

    assert "token-file=FILE" in caplog.text
    assert "This page is read-only" in page.text
    assert (answer.status, empty.status, browser.cookies) == (403, 403, {})
    assert await volumes.list() == []


async def test_login(site, monkeypatch):
    """A wrong token is refused after a while; the right one gives a cookie for this site alone, until he logs out."""
    from sheepdog_frontend_web import access

    monkeypatch.setattr(access, "FAILURE_S", 0.01)
    async with site() as browser:
        wrong = await browser.log_in("correct horse")
        assert (wrong.status, "Wrong token." in wrong.text) == (403, True)
        form = await browser.get("/create?x=1")  # leads to the login, and back from there
        answer = await browser.post("/login", {**form.forms["/login"], "token": " correct horse battery staple "})
        assert answer.headers["location"] == "/create?x=1"
        assert all(word in answer.headers["set-cookie"] for word in ("HttpOnly", "SameSite=Strict", "Path=/"))
        page = await browser.get("/")
        assert "New volume" in page.text
        kept = dict(browser.cookies)
        browser.cookies = {"prefs": '{"a":1, "b":2}', **kept}  # of another program on this host
        assert "New volume" in (await browser.get("/")).text
        page = await browser.send(page, "/logout")
        assert "New volume" not in page.text
        for name, value in kept.items():
            for other in (value, value[:-1] + ("0" if value[-1] != "0" else "1"), "f" + value, "", "."):
                browser.cookies = {name: other}
                assert "New volume" not in (await browser.get("/")).text

        for elsewhere in ("https://evil.example/", "//evil.example/", "/\\evil.example"):
            answer = await browser.post("/login", {"token": "correct horse battery staple", "next": elsewhere})
            assert answer.headers["location"] == "/"


async def test_forms_of_others(site, volumes):
    """Another site cannot send a form for a logged-in user, and a form without its CSRF token is refused."""
    volumes.create("web01", GiB)
    async with site() as browser:
        await browser.log_in()
        form = (await browser.get("/delete?name=web01")).forms["/delete"] | {"confirm": "web01"}
        for fields, headers in (
            (form, {"Origin": "http://evil.example"}),
            (form, {"Origin": "null"}),
            (form, {"Sec-Fetch-Site": "cross-site"}),
            (form | {"word": "0" * 64}, {}),
            ({key: value for key, value in form.items() if key != "word"}, {}),
        ):
            assert (await browser.post("/delete", fields, **headers)).status == 403
        assert (await browser.post("/delete", form, **{"Content-Type": "text/plain"})).status == 415
        assert len(await volumes.list()) == 1

        good = {"Origin": f"http://{browser.address}", "Sec-Fetch-Site": "same-origin"}
        assert (await browser.post("/delete", form, **good)).status == 303


async def test_names_of_the_page(site):
    """A foreign host name that points here is refused, while IP addresses and our own names work."""
    async with site(",name=sheep.example.org", token=False) as browser:
        statuses = {}
        for host in (
            "evil.example",
            "localhost:80",
            "[::1]:80",
            "10.1.2.3",
            "SHEEP.example.org.:80",
            "1.2.3.4.evil.example",
        ):
            browser.headers["Host"] = host
            statuses[host] = (await browser.ask("GET", "/")).status

    assert [host for host, status in statuses.items() if status == 421] == ["evil.example", "1.2.3.4.evil.example"]
    assert set(statuses.values()) == {200, 421}


async def test_what_every_answer_forbids(site):
    """Nothing is loaded from elsewhere, no script stands in a page, and no other page frames it; mistakes included."""
    async with site() as browser:
        for url, status in (("/", 200), ("/nowhere", 404), ("/volume?name=x", 404), ("/login", 200), ("/%00", 404)):
            page = await browser.ask("GET", url)
            assert page.status == status
            policy = page.headers["content-security-policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
            assert "frame-ancestors 'none'" in policy
            assert page.headers["cache-control"] == "no-store"
            assert not [values for tag, values in page.tags if "style" in values or any(n[:2] == "on" for n in values)]
            for tag, values in page.tags:
                address = values.get("src") or values.get("href") or "/"
                assert address[0] in "/#", (tag, address)
        for name in [values["href"] for tag, values in page.tags if tag == "link"]:
            assert "immutable" in (await browser.ask("GET", name)).headers["cache-control"]


async def test_live(site, volumes):
    """An open page gets what has changed and nothing else."""
    overview = MemoryOverview()
    async with site(token=False, overview=overview) as browser:
        stream = await connect(browser.address)
        await stream.send(f"GET /live HTTP/1.1\r\nHost: {browser.address}\r\n\r\n".encode())
        events = []
        with anyio.fail_after(20):
            data = b""
            while len(events) < 2:
                data += await stream.receive()
                events = [json.loads(line[6:]) for line in data.decode().splitlines() if line.startswith("data: {")]
        await stream.aclose()

    assert set(events[0]) == {"health", "hosts", "load", "volumes"}
    assert set(events[1]) <= {"load"}


async def test_limits(site, volumes, caplog):
    """Long headers and long or invalid forms are refused, and the page keeps working."""
    async with site() as browser:
        await browser.log_in()
        assert (await browser.ask("GET", "/", X="a" * 40_000)).status == 400
        assert (await browser.post("/create", {"name": "a" * 40_000})).status == 413
        assert (await browser.post("/create", {str(number): "" for number in range(200)})).status == 400
        assert (await browser.send(await browser.get("/create"), "/create", vid="no number")).status == 400
        assert (await browser.get("/")).status == 200
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


HOST = b" HTTP/1.1\r\nHost: localhost\r\n"
GARBAGE = (
    b"\0" * 3000,
    b"\xff" * 20,
    b"GET / HTTP/9\r\n\r\n",
    b"POST /login HTTP/1.1\r\n\r\n",
    b"GET /\xff\xfe" + HOST + b"\r\n",
    b"GET http://[/" + HOST + b"\r\n",
    b"GET /" + HOST + b"Cookie: sheepdog-web=\xff.\xe9\r\n\r\n",
    b"GET /?q=%ff&at=" + b"9" * 5000 + HOST + b"\r\n",
    b"GET /volume?name=%ff&at=%d9%a3" + HOST + b"\r\n",
    b"GET /" + HOST + b"Upgrade: websocket\r\nConnection: Upgrade\r\n\r\n",
    b"POST /login" + HOST + b"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 7\r\n\r\ntoken=\xff",
)


async def test_garbage(site, caplog):
    """Bytes of no sense cost their connection."""
    async with site() as browser:
        for data in GARBAGE:
            stream = await connect(browser.address)
            await stream.send(data)
            await stream.send_eof()
            await drained(stream)
            await stream.aclose()
        assert (await browser.get("/")).status == 200
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_ends_at_once(site, volumes):
    """On cancellation it disconnects the browsers and releases its address."""
    async with site(token=False) as browser:
        stream = await connect(browser.address)
        await stream.send(f"GET /live HTTP/1.1\r\nHost: {browser.address}\r\n\r\n".encode())
        await stream.receive()
        transport = TcpTransport()
        with pytest.raises(TransportError):
            await WebFrontEnd(parse(browser.address)).serve(
                make_context(volumes, transport), task_status=anyio.TASK_STATUS_IGNORED
            )
        await transport.aclose()
    await drained(stream)
    await stream.aclose()
    async with serving(WebFrontEnd(parse(browser.address)), volumes) as again:
        assert again == (browser.address,)


async def test_failing_page(site, volumes, monkeypatch, caplog):
    """A page that cannot be made says so, and the next one is fine."""

    class Broken(MemoryOverview):
        async def look(self):
            if self.looks:
                return await super().look()
            self.looks = 1
            raise RuntimeError("a mistake of ours")

    async with site(token=False, overview=Broken()) as browser:
        page = await browser.get("/")
        assert (page.status, "See the log of the sheep for details" in page.text) == (500, True)
        assert "a mistake of ours" in caplog.text
        assert (await Browser(browser.address).get("/")).status == 200


async def test_encrypted(tmp_path, volumes):
    """With a certificate the page speaks TLS, and its cookie is for encrypted connections alone."""
    authority = Authority(tmp_path)
    certificate, key = authority.issue("sheep")
    secret = tmp_path / "token"
    secret.write_text(TOKEN)
    settings = f"127.0.0.1:0,token-file={secret},tls-cert={certificate},tls-key={key}"
    context = ssl.create_default_context(cafile=str(authority.ca))
    async with serving(WebFrontEnd(parse(settings)), volumes) as (address,):
        browser = Browser(address, tls=context)
        answer = await browser.post("/login", {"token": TOKEN}, Origin=f"https://{address}")
        page = await browser.get("/")
        with pytest.raises(ConnectionError):
            await Browser(address).get("/")

    assert "; Secure" in answer.headers["set-cookie"]
    assert "Log out" in page.text
