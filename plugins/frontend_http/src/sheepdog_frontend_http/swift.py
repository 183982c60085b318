"""OpenStack Swift as the original served it, with authentication and the listings that today's clients ask for."""

from __future__ import annotations

import hmac
import json
import logging
import re
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from anyio.lowlevel import checkpoint

from sheepdog.api import Buffer, SheepdogError, StoreFull
from sheepdog_frontend_http.accounts import Accounts, BadName, NoAccount, NoContainer, NotEmpty
from sheepdog_frontend_http.container import Changed, Container, Found
from sheepdog_frontend_http.hidden import UPLOAD
from sheepdog_frontend_http.http import Answer, ClientGone, Malformed, Request, TooLarge, http_date, unavailable_text
from sheepdog_frontend_http.index import listing
from sheepdog_frontend_http.layout import (
    BLOCK_BYTES,
    METADATA_BYTES_MAX,
    OBJECT_NAME_BYTES_MAX,
    Extent,
    Onode,
    pack_metadata,
)
from sheepdog_frontend_http.options import Options
from sheepdog_frontend_http.reader import Vanished, feed
from sheepdog_frontend_http.upload import claim, received, uploading
from sheepdog_frontend_http.users import Identity, Users, identity

logger = logging.getLogger(__name__)

AUTH: Final = re.compile(rb"/+auth/+v1(\.0)?/*")
VERSION: Final = re.compile(rb"/+v[0-9]+(\.[0-9]+)?(/|$)")
METHODS: Final = ("GET", "PUT", "POST", "DELETE", "HEAD")
LISTED_MAX: Final = 10_000
USER: Final = "x-object-meta-"
UNKEPT_PROMISES: Final = (  # headers and parameters of Swift that would be accepted, and have no effect
    "x-delete-at", "x-delete-after", "x-container-read", "x-container-write", "x-versions-location",
    "x-history-location", "x-versions-enabled", "x-symlink-target", "x-container-sync-to", "bulk-delete",
    "extract-archive",
)  # fmt: skip
KEPT: Final = ("content-type", "content-encoding", "content-disposition")


class Refused(Exception):
    """A refusal: nothing was done."""

    def __init__(self, status: int, message: str, *headers: tuple[str, str]) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


class Swift:
    """The Swift side of the service."""

    def __init__(self, accounts: Accounts, users: Users, options: Options) -> None:
        self._accounts = accounts
        self._users = users
        self._options = options

    async def serve(self, request: Request, answer: Answer) -> None:
        """Handles one request.

        :raises ClientGone: the client does not read the response, or the response cannot be completed.
        """
        try:
            await self._serve(request, answer)
        except Exception as error:
            if isinstance(error, ClientGone):
                raise
            refusal = refusal_for(error, request)
            if answer.started:
                raise ClientGone(f"the response ended early: {error}") from None
            await answer.whole(refusal.status, f"{refusal}\n".encode(), refusal.headers)

    async def _serve(self, request: Request, answer: Answer) -> None:
        if AUTH.fullmatch(request.path):
            await self._authenticate(request, answer)
            return
        if request.path == b"/info":
            about = {"swift": {"max_object_name_length": OBJECT_NAME_BYTES_MAX, "container_listing_limit": LISTED_MAX}}
            await answer.whole(200, json.dumps(about).encode(), content_type="application/json")
            return
        if request.method not in METHODS:
            raise Refused(400, f"{request.method} is not known")
        account, container, name = _target(request.path)
        who = await self._identify(request)
        if who.account and who.account != account:
            raise Refused(403, f"Account {account} is not yours")
        if not who.may_write and request.method not in ("GET", "HEAD"):
            raise Refused(403, "You have read-only access")
        if request.method == "POST":
            raise Refused(501, "Metadata can only be given together with the data")
        for word in UNKEPT_PROMISES if request.method in ("PUT", "DELETE") else ():
            if request.headers.get(word) or word in request.query:
                raise Refused(501, f"{word} is not implemented; nothing was done")
        if not container:
            await self._account(request, answer, account)
        elif not name:
            await self._container(request, answer, account, container)
        else:
            await self._object(request, answer, account, container, name)

    # ---- authentication

    async def _authenticate(self, request: Request, answer: Answer) -> None:
        """Version 1 of Swift's authentication: name and key for a token and an address."""
        headers = request.headers
        name = headers.get("x-auth-user") or headers.get("x-storage-user", "")
        key = headers.get("x-auth-key") or headers.get("x-storage-pass", "")
        user = await self._users.by_name(name)
        if user is None or not hmac.compare_digest(user.secret.encode(), key.encode("utf-8", "surrogateescape")):
            raise Refused(401, "No user has this name and key", ("WWW-Authenticate", 'Swift realm="sheepdog"'))
        if not user.read_only:
            await self._accounts.create_account(user.account)
        scheme = headers.get("x-forwarded-proto", request.scheme)
        url = f"{scheme}://{headers.get('host', 'localhost')}/v1/{user.account}"
        token = self._users.token(user)
        await answer.whole(200, b"", [("X-Storage-Url", url), ("X-Auth-Token", token), ("X-Storage-Token", token)])

    async def _identify(self, request: Request) -> Identity:
        token = request.headers.get("x-auth-token") or request.headers.get("x-storage-token")
        if token:
            user = await self._users.by_token(token)
            if user is not None:
                return identity(user)
        elif self._options.anonymous:
            return Identity("anonymous", "", self._options.anonymous == "write")
        raise Refused(401, "A valid X-Auth-Token is needed, which /auth/v1.0 gives to the users of 'dog http user'",
                      ("WWW-Authenticate", 'Swift realm="sheepdog"'))  # fmt: skip

    # ---- accounts

    async def _account(self, request: Request, answer: Answer, account: str) -> None:
        if request.method == "PUT":
            await answer.whole(201 if await self._accounts.create_account(account) else 202)
            return
        if request.method == "DELETE":
            await self._accounts.delete_account(account)
            await answer.whole(204)
            return
        try:
            pages = await self._accounts.totals(account)
        except NoAccount, BadName:
            raise Refused(401 if request.method == "HEAD" else 404, "There is no such account") from None
        counts = [
            ("X-Account-Container-Count", str(len(pages))),
            ("X-Account-Object-Count", str(sum(page.count for page in pages))),
            ("X-Account-Bytes-Used", str(sum(page.used for page in pages))),
        ]
        if request.method == "HEAD":
            await answer.whole(204, b"", counts)
            return
        query = request.query
        marker, end, prefix = (query.get(key, "").encode() for key in ("marker", "end_marker", "prefix"))
        shown = [page for page in pages if page.name > marker and page.name.startswith(prefix)]
        shown = [page for page in shown if not end or page.name < end][: _limit(query.get("limit"))]
        rows = [
            {"name": _shown(page.name), "count": page.count, "bytes": page.used, "last_modified": _date(page.created)}
            for page in shown
        ]
        await _answer_list(request, answer, rows, counts)

    # ---- containers

    async def _container(self, request: Request, answer: Answer, account: str, container: str) -> None:
        if request.method == "PUT":
            await answer.whole(201 if await self._accounts.create_container(account, container) else 202)
            return
        if request.method == "DELETE":
            await self._accounts.delete_container(account, container)
            await answer.whole(204)
            return
        query = request.query
        async with self._accounts.bucket(account, container) as bucket:
            page = await bucket.container.totals()
            counts = [("X-Container-Object-Count", str(page.count)), ("X-Container-Bytes-Used", str(page.used))]
            if request.method == "HEAD":
                await answer.whole(204, b"", counts)
                return
            await bucket.index.refresh()
            prefix, delimiter, marker, end = (
                query.get(key, "").encode() for key in ("prefix", "delimiter", "marker", "end_marker")
            )
            if path := query.get("path"):
                prefix, delimiter = path.strip("/").encode() + b"/", b"/"
            limit = _limit(query.get("limit"))
            rows, _ = await listing(bucket.index, prefix=prefix, delimiter=delimiter, start=marker, limit=limit)
        shown: list[dict[str, Any]] = []
        for count, row in enumerate(rows, 1):
            if not count % 1000:
                await checkpoint()
            if end and row.name >= end:
                break
            if row.entry is None:
                shown.append({"subdir": _shown(row.name)})
                continue
            entry = row.entry
            shown.append({
                "name": _shown(entry.name), "bytes": entry.size, "hash": entry.etag,
                "content_type": entry.content_type or "application/octet-stream",
                "last_modified": _date(entry.modified / 10**9),
            })  # fmt: skip
        await _answer_list(request, answer, shown, counts)

    # ---- objects

    async def _object(self, request: Request, answer: Answer, account: str, container: str, name: bytes) -> None:
        async with self._accounts.bucket(account, container) as bucket:
            if request.method in ("GET", "HEAD"):
                await _get(request, answer, bucket.container, name)
                return
            if request.method == "DELETE":
                force = request.headers.get("force", "").lower() == "true"
                await _delete(bucket.container, name, force=force)
                await answer.whole(204)
                return
            flag = request.headers.get("flag", "").lower()
            if flag == "eof":
                await _end(bucket.container, name)
                made = None
            elif flag == "append":
                made = await _append(request, bucket.container, name)
            elif flag:
                raise Refused(400, "FLAG must be append or eof")
            else:
                made = await _put(request, bucket.container, name)
        shown = [("ETag", made.etag), ("Last-Modified", http_date(made.modified // 10**9))] if made else []
        await answer.whole(201, b"", shown)


def _target(path: bytes) -> tuple[str, str, bytes]:
    """(account, container, object); empty for what is not named."""
    rest = path
    parts = []
    for _ in range(3):  # version, account, container; empty parts are passed over
        part, _, rest = rest.lstrip(b"/").partition(b"/")
        parts.append(unquote_to_bytes(part))
    _, account, container = parts
    name = unquote_to_bytes(rest)
    if not account:
        raise Refused(404, "The path must be /VERSION/ACCOUNT[/CONTAINER[/OBJECT]]")
    if len(name) > OBJECT_NAME_BYTES_MAX:
        raise Refused(400, f"An object name must not exceed {OBJECT_NAME_BYTES_MAX} bytes")
    try:
        name.decode()
        found = account.decode(), container.decode(), name
    except UnicodeDecodeError:
        raise Refused(400, "Names must be UTF-8") from None
    if b"\0" in account + container + name:
        raise Refused(400, "Names must not contain NUL")
    return found


def refusal_for(error: Exception, request: Request) -> Refused:
    """The Swift error that the client gets for an exception."""
    if isinstance(error, Refused):
        return error
    if isinstance(error, NoContainer):
        return Refused(404, "There is no such container")
    if isinstance(error, NoAccount):
        return Refused(404, "There is no such account")
    if isinstance(error, NotEmpty):
        return Refused(409, "The account or container is not empty")
    if isinstance(error, (BadName, Malformed)):
        return Refused(400, str(error))
    if isinstance(error, TooLarge):
        return Refused(413, str(error))
    if isinstance(error, Changed):
        return Refused(409, "Another client changed the object in the meantime")
    if isinstance(error, StoreFull):
        return Refused(503, "The cluster is full")
    if isinstance(error, (SheepdogError, TimeoutError, Vanished)):
        logger.warning("%s %s: %s", request.method, request.path.decode("latin-1"), str(error) or "timed out")
        return Refused(503, unavailable_text(error))
    logger.error("%s %s failed", request.method, request.path.decode("latin-1"), exc_info=error)
    return Refused(500, "Internal error; see the log of the sheep for details")


async def _answer_list(
    request: Request, answer: Answer, rows: list[dict[str, Any]], headers: Iterable[tuple[str, str]]
) -> None:
    wanted = request.query.get("format") or ("json" if "json" in request.headers.get("accept", "") else "plain")
    if wanted == "json":
        parts = []
        for at in range(0, len(rows), 500):
            parts.append(json.dumps(rows[at : at + 500])[1:-1])
            await checkpoint()
        await answer.whole(200, f"[{', '.join(parts)}]".encode(), headers, "application/json; charset=utf-8")
        return
    if wanted != "plain":
        raise Refused(406, "The listing format must be plain or json")
    text = "".join(f"{row.get('name') or row['subdir']}\n" for row in rows)
    await answer.whole(200, text.encode("utf-8", "surrogateescape"), headers, "text/plain; charset=utf-8")


def _limit(text: str | None) -> int:
    if text is None:
        return LISTED_MAX
    if not re.fullmatch("[0-9]{1,9}", text):
        raise Refused(400, "limit is not a number")
    return min(int(text), LISTED_MAX)


def _shown(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")


def _date(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")


def upload_name(name: bytes) -> bytes:
    """The name of the hidden onode for an upload to this object, which allows only one upload at a time."""
    return UPLOAD + b"to/" + sha256(name).hexdigest().encode()


async def _get(request: Request, answer: Answer, container: Container, name: bytes) -> None:
    whole = await container.load(name)
    if whole is None:
        raise Refused(404, "There is no such object")
    onode = whole.onode
    if not onode.complete:
        await answer.whole(206)
        return
    with container.reads(onode):
        start, length, status = 0, onode.size, 200
        shown = [
            ("Created", http_date(onode.created)), ("Last-Modified", http_date(onode.modified // 10**9)),
            ("Content-Type", str(onode.metadata.get("content-type", "application/octet-stream"))),
            ("Accept-Ranges", "bytes"), ("X-Timestamp", f"{onode.modified / 10**9:.5f}"),
        ]  # fmt: skip
        if onode.md5 and not onode.parts:
            shown.append(("ETag", onode.etag))
        shown += [(key, str(onode.metadata[key])) for key in KEPT[1:] if key in onode.metadata]
        shown += [(f"X-Object-Meta-{key}", str(value)) for key, value in onode.metadata.get("user", {}).items()]
        wanted = request.headers.get("range")
        if wanted and request.method == "GET":
            start, length, status = _range(wanted, onode.size)
            shown.append(("Content-Range", f"bytes {start}-{start + length - 1}/{onode.size}"))
        await answer.start(status, shown, length=length)
        if request.method == "GET":
            await feed(container, whole, start, length, answer.write)
        await answer.end()


def _range(text: str, size: int) -> tuple[int, int, int]:
    """(first byte, how many, status). ``bytes=A-B`` has always been answered with 200 here; the other forms, which the
    original did not know, are answered as the standard says."""
    match = re.fullmatch(r"bytes=([0-9]{0,19})-([0-9]{0,19})", text.replace(" ", "").lower())
    first, last = match.groups() if match else ("", "")
    if first and last and int(first) <= int(last) and int(first) < size:
        return int(first), min(int(last), size - 1) - int(first) + 1, 200
    if first and not last and int(first) < size:
        return int(first), size - int(first), 206
    if not first and last and min(int(last), size):
        return size - min(int(last), size), min(int(last), size), 206
    raise Refused(416, "There is nothing in that range", ("Content-Range", f"bytes */{size}"))


def _metadata(request: Request) -> dict[str, Any]:
    headers = request.headers
    if "x-object-manifest" in headers or "multipart-manifest" in request.query:
        raise Refused(501, "Manifests are not supported: an object of any size can be uploaded in one request")
    if "x-copy-from" in headers:
        raise Refused(501, "Objects cannot be copied")
    kept: dict[str, Any] = {key: headers[key] for key in KEPT if headers.get(key)}
    if own := {key.removeprefix(USER): value for key, value in headers.items() if key.startswith(USER)}:
        kept["user"] = own
    if len(pack_metadata(kept)) > METADATA_BYTES_MAX:
        raise Refused(400, f"Metadata of an object may take {METADATA_BYTES_MAX} bytes")
    return kept


def _refuse_incomplete(old: Found | None) -> None:
    if old is not None and not old.onode.complete:
        raise Refused(409, "The object is incomplete: end it with FLAG: eof, or delete it with Force: true")


def _refuse_second(old: Found | None) -> None:
    if old is not None:
        raise Refused(409, "Another client is uploading the object")


async def _put(request: Request, container: Container, name: bytes) -> Onode:
    metadata = _metadata(request)
    _refuse_incomplete(await container.find(name))
    own = await claim(container, upload_name(name), _refuse_second)
    async with received(container, request.body(), claim=own, expected=request.length) as content:
        wanted = request.headers.get("etag", "").strip('"').lower()
        if wanted and wanted != content.md5.hex():
            raise Refused(422, "The data does not match its ETag")
        made = content.onode(container, name, metadata=metadata)

        def decide(old: Found | None) -> tuple[Onode, Buffer]:
            _refuse_incomplete(old)
            if old is not None and request.headers.get("if-none-match") == "*":
                raise Refused(412, "There is an object of that name")
            return made, content.data

        await container.change(name, decide, sources=content.sources, puts=True)
    return made


async def _append(request: Request, container: Container, name: bytes) -> Onode:
    """Appends the body to an incomplete object, which is created if it does not exist."""
    metadata = _metadata(request)
    own = await claim(container, upload_name(name), _refuse_second)
    async with uploading(container, claim=own, inline=False) as upload:
        before = await container.find(name)
        if before is not None and before.onode.complete:
            raise Refused(409, "The object is complete: nothing can be appended")
        kept = before.onode.extents if before else ()
        if kept and kept[-1].length % BLOCK_BYTES:
            # The last block is not full, so it is written again together with the new data.
            last = kept[-1]
            tail = last.length % BLOCK_BYTES
            data = await container.data.read(last.start + last.count - 1, 0, tail)
            if data is None:
                raise Changed(f"an object of {container.name} was deleted")
            await upload.write(data)
            rest = Extent(last.start, last.count - 1, last.length - tail)
            kept = (*kept[:-1], *([rest] if rest.count else []))
        async for piece in request.body():
            await upload.write(piece)
        content = await upload.finish()
        extents = (*kept, *content.extents)
        now = container.now()
        made = content.onode(
            container, name, extents=extents, inline=False, complete=False, md5=b"", parts=0,
            size=sum(one.length for one in extents), created=before.onode.created if before else now // 10**9,
            metadata=before.onode.metadata if before else metadata,
        )  # fmt: skip

        def decide(old: Found | None) -> tuple[Onode, Buffer]:
            if (old.onode if old else None) != (before.onode if before else None):
                raise Refused(409, "Another client changed the object in the meantime")
            return made, b""

        await container.change(name, decide, sources=content.sources)
    return made


async def _end(container: Container, name: bytes) -> None:
    """Marks the object as complete."""

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        if old is None:
            raise Refused(404, "There is no such object")
        return replace(old.onode, complete=True, modified=container.now()), old.data[: old.onode.size]

    await container.change(name, decide, whole=True)


async def _delete(container: Container, name: bytes, *, force: bool) -> None:
    if (upload := await container.find(upload_name(name))) is not None:
        if not force:
            _refuse_second(upload)
        # The blocks become garbage rather than free, because the upload may still write to them. The allocator is
        # held so that none of them is half allocated.
        async with container.space.holding():
            await container.change(upload_name(name), lambda old: None)

    def decide(old: Found | None) -> None:
        if old is None:
            raise Refused(404, "There is no such object")
        if not force:
            _refuse_incomplete(old)

    await container.change(name, decide)
