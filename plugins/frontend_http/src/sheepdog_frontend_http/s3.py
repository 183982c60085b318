"""S3: which request is which, and how refusals look."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote

from sheepdog.api import Clock, SheepdogError, StoreFull
from sheepdog_frontend_http import s3_buckets, s3_multipart, s3_objects, signature
from sheepdog_frontend_http.accounts import Accounts, BadName, NoAccount, NoContainer
from sheepdog_frontend_http.container import Changed
from sheepdog_frontend_http.http import Answer, ClientGone, Malformed, Request, TooLarge, segments
from sheepdog_frontend_http.options import Options
from sheepdog_frontend_http.reader import Vanished
from sheepdog_frontend_http.s3_errors import NotModified, S3Error
from sheepdog_frontend_http.s3_objects import Call
from sheepdog_frontend_http.users import Identity, Users, identity
from sheepdog_frontend_http.xmltext import document

logger = logging.getLogger(__name__)

ACCOUNT: Final = "s3"  # of those who give no name
READS: Final = ("GET", "HEAD")
Handler = Callable[[Call], Awaitable[None]]

# Parts of objects that can be asked for and that we have not: everything else in a query is harmless.
UNKNOWN: Final = ("torrent", "retention", "legal-hold", "restore", "select", "attributes", "renameObject")


class S3:
    """The S3 side of the service."""

    def __init__(self, accounts: Accounts, users: Users, options: Options, clock: Clock) -> None:
        self._accounts = accounts
        self._users = users
        self._options = options
        self._clock = clock

    async def serve(self, request: Request, answer: Answer) -> None:
        """The request has its answer.

        :raises ClientGone: nobody takes it, or it cannot be ended.
        """
        try:
            call = await self._identify(request, answer)
            await handler(call)(call)
        except NotModified as same:
            await answer.whole(304, b"", [("ETag", f'"{same.etag}"')])
        except Exception as error:
            if isinstance(error, ClientGone):
                raise
            refusal = refusal_for(error, request)
            if answer.started:
                raise ClientGone(f"the answer ended early: {error}") from None
            await refuse(request, answer, *refusal)

    async def _identify(self, request: Request, answer: Answer) -> Call:
        signed = await signature.check(request, self._users, self._clock.time())
        if signed is not None:
            who = identity(signed.user)
        elif self._options.anonymous:
            who = Identity("anonymous", ACCOUNT, self._options.anonymous == "write")
        else:
            raise S3Error("AccessDenied", "Requests must be signed: 'dog http user add' makes keys")
        if not who.may_write and request.method not in READS:
            raise S3Error("AccessDenied", f"User {who.name} may read only")
        bucket, key = self._target(request)
        return Call(request, answer, who, signed, who.account, bucket, key, self._accounts)

    def _target(self, request: Request) -> tuple[str, bytes]:
        host = request.headers.get("host", "").rpartition(":")[0] or request.headers.get("host", "")
        domain = self._options.domain
        if domain and host.lower().endswith(f".{domain}"):
            return host[: -len(domain) - 1].lower(), segments(request.path, 1)[0]
        parts = [*segments(request.path, 2), b""]
        return parts[0].decode("utf-8", "replace"), parts[1]


def handler(call: Call) -> Handler:
    """What does the request.

    :raises S3Error: nothing does.
    """
    method, query = call.request.method, call.query
    found: Handler | None
    if not call.bucket:
        found = {"GET": s3_buckets.list_all}.get(method)
    elif not call.key:
        found = _bucket_handler(method, call)
    elif "acl" in query or unknown_part(call):
        if method == "GET" and "acl" in query:
            return _object_acl
        raise S3Error("NotImplemented", f"Objects have no {unknown_part(call) or 'access lists of their own'}")
    elif "tagging" in query:
        found = s3_objects.tagging if method in ("GET", "PUT", "DELETE") else None
    elif "uploadId" in query:
        found = {
            "PUT": s3_multipart.put_part, "POST": s3_multipart.complete, "DELETE": s3_multipart.abort,
            "GET": s3_multipart.list_parts,
        }.get(method)  # fmt: skip
    elif method == "POST" and "uploads" in query:
        found = s3_multipart.begin
    else:
        found = {
            "GET": s3_objects.get, "HEAD": s3_objects.get, "PUT": s3_objects.put, "DELETE": s3_objects.delete,
        }.get(method)  # fmt: skip
    if found is None:
        raise S3Error("MethodNotAllowed", f"{method} is not possible here")
    return found


def unknown_part(call: Call) -> str:
    """What the query asks for that we have not."""
    return next((name for name in UNKNOWN if name in call.query), "")


def _bucket_handler(method: str, call: Call) -> Handler | None:
    if method == "GET" and "uploads" in call.query:
        return s3_multipart.list_uploads
    if method == "POST" and "delete" in call.query:
        return s3_buckets.delete_many
    if method in ("PUT", "DELETE") and call.query.keys() - {"x-id"} and "X-Amz-Signature" not in call.query:
        raise S3Error("NotImplemented", f"Buckets have no {next(iter(call.query))} that could be changed")
    handlers: dict[str, Handler] = {
        "GET": s3_buckets.get, "HEAD": s3_buckets.head, "PUT": s3_buckets.create, "DELETE": s3_buckets.delete,
    }  # fmt: skip
    return handlers.get(method)


async def _object_acl(call: Call) -> None:
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        await s3_objects.find(bucket.container, call.key)
    await s3_buckets.acl(call)


def refusal_for(error: Exception, request: Request) -> tuple[int, str, str]:
    """(status, code, message) for what went wrong."""
    if isinstance(error, S3Error):
        return error.status, error.code, str(error)
    if isinstance(error, (NoContainer, NoAccount)):
        return 404, "NoSuchBucket", "The specified bucket does not exist"
    if isinstance(error, (Malformed, TooLarge, BadName)):
        return 400, "InvalidRequest", str(error)
    if isinstance(error, StoreFull):
        return 507, "StorageFull", "The cluster is full"
    if isinstance(error, Changed):
        return 409, "OperationAborted", str(error)
    if isinstance(error, (SheepdogError, TimeoutError, Vanished)):
        logger.warning("%s %s: %s", request.method, request.path.decode("latin-1"), str(error) or "it took too long")
        return 503, "ServiceUnavailable", "The cluster cannot do that at the moment: please try again"
    logger.error("%s %s failed", request.method, request.path.decode("latin-1"), exc_info=error)
    return 500, "InternalError", "Something went wrong that should not; the log of the sheep says more"


async def refuse(request: Request, answer: Answer, status: int, code: str, message: str) -> None:
    """The client knows why not."""
    resource = unquote(request.path.decode("latin-1"), errors="replace")
    text = document("Error", [("Code", code), ("Message", message), ("Resource", resource)], namespace=False)
    await answer.whole(status, text, [], "application/xml")
