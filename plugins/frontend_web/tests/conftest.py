"""A browser without script: reads pages, follows redirects, keeps cookies and sends the forms that it was given."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin

import pytest

from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import serving
from sheepdog.testing.processes.services import no_hang  # noqa: F401  a fixture for every test here
from sheepdog_frontend_web.options import parse
from sheepdog_frontend_web.server import WebFrontEnd

TOKEN = "correct horse battery staple"


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Page(HTMLParser):
    """What a browser makes of an answer."""

    def __init__(self, status, headers, body):
        super().__init__()
        self.status, self.headers, self.body = status, headers, body
        self.text = ""
        self.tags = []
        self.forms = {}  # action -> fields
        self._form = None
        self.feed(body.decode())
        self.text = " ".join(self.text.split())

    def handle_starttag(self, tag, attrs):
        values = dict(attrs)
        self.tags.append((tag, values))
        if tag == "form":
            self._form = self.forms.setdefault(values.get("action"), {})
        elif tag == "input" and self._form is not None and values.get("type") != "checkbox":
            self._form[values["name"]] = values.get("value", "")

    def handle_data(self, data):
        self.text += data

    @property
    def links(self):
        """Addresses of all links."""
        return [values["href"] for tag, values in self.tags if tag == "a"]


class Browser:
    """One person with one cookie jar."""

    def __init__(self, address, tls=None, **headers):
        self.tls = tls
        self.address = address
        self.headers = {"Host": address, **headers}
        self.cookies = {}
        self.url = "/"

    async def ask(self, method, url, body=b"", **headers):
        """One request and its answer."""
        host, _, port = self.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port), ssl=self.tls)
        lines = {**self.headers, "Content-Length": str(len(body)), "Connection": "close", **headers}
        if self.cookies:
            lines["Cookie"] = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        head = "".join(f"{name}: {value}\r\n" for name, value in lines.items())
        writer.write(f"{method} {url} HTTP/1.1\r\n{head}\r\n".encode() + body)
        answer = await reader.read()
        writer.close()
        top, _, content = answer.partition(b"\r\n\r\n")
        if not top:
            raise ConnectionError("no answer")
        first, *rest = top.decode("latin-1").split("\r\n")
        found = {}
        for line in rest:
            name, _, value = line.partition(": ")
            found[name.lower()] = value
        name, _, value = found.get("set-cookie", "").partition(";")[0].partition("=")
        if value:
            self.cookies[name] = value
        else:
            self.cookies.pop(name, None)
        return Page(int(first.split()[1]), found, content)

    async def get(self, url):
        """The page there, wherever it is by now."""
        while True:
            page = await self.ask("GET", url)
            if page.status != 303:
                self.url = url
                return page
            url = urljoin(url, page.headers["location"])

    async def post(self, url, fields, **headers):
        """The answer to a form, without going where it points."""
        kind = {"Content-Type": "application/x-www-form-urlencoded"}
        return await self.ask("POST", url, urlencode(fields).encode(), **{**kind, **headers})

    async def send(self, page, action, **typed):
        """The form of that page is filled in and sent; the page that the browser shows then."""
        answer = await self.post(action, {**page.forms[action], **typed})
        return answer if answer.status != 303 else await self.get(answer.headers["location"])

    async def log_in(self, token=TOKEN):
        """The page that comes after the login."""
        return await self.send(await self.get("/login"), "/login", token=token)


@pytest.fixture
def volumes():
    return MemoryVolumes()


@pytest.fixture
def site(tmp_path, volumes):
    """``async with site(settings) as browser``: serves the page, and gives a client for it."""
    secret = tmp_path / "token"
    secret.write_text(TOKEN + "\n")

    @asynccontextmanager
    async def serve(settings="", *, token=True, **context):
        options = f"127.0.0.1:0{f',token-file={secret}' if token else ''}{settings}"
        async with serving(WebFrontEnd(parse(options)), volumes, **context) as addresses:
            yield Browser(addresses[0])

    return serve
