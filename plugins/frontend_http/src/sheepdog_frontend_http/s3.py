"""Authenticates and dispatches S3 requests, and turns errors into responses."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from urllib.parse import unquote

from sheepdog.api import Clock, SheepdogError, StoreFull
from sheepdog_frontend_http import s3_cors, s3_form, signature
from sheepdog_frontend_http.accounts import Accounts, BadName, NoAccount, NoContainer
from sheepdog_frontend_http.container import Changed
from sheepdog_frontend_http.http import Answer, ClientGone, Malformed, Request, TooLarge, segments, unavailable_text
from sheepdog_frontend_http.options import Options
from sheepdog_frontend_http.reader import Vanished
from sheepdog_frontend_http.s3_call import XML, Call, check_key, check_version
from sheepdog_frontend_http.s3_errors import NotModified, S3Error
from sheepdog_frontend_http.s3_operations import BODY, READS, check_headers, check_parameters, choose
from sheepdog_frontend_http.users import ACCOUNT, Identity, Users, identity
from sheepdog_frontend_http.xmltext import document

logger = logging.getLogger(__name__)


class S3:
    """The S3 side of the service."""

    def __init__(
        self, accounts: Accounts, users: Users, options: Options, clock: Clock, expire: Callable[[str, str], None]
    ) -> None:
        """:param expire: see ``Call``."""
        self._accounts = accounts
        self._users = users
        self._options = options
        self._clock = clock
        self._expire = expire

    async def serve(self, request: Request, answer: Answer) -> None:
        """Handles one request.

        :raises ClientGone: the client does not read the response, or the response cannot be completed.
        """
        try:
            await self._serve(request, answer)
        except NotModified as same:
            await answer.whole(304, b"", [("ETag", f'"{same.etag}"')])
        except Exception as error:
            if isinstance(error, ClientGone):
                raise
            refusal = refusal_for(error, request)
            if answer.started:
                raise ClientGone(f"the response ended early: {error}") from None
            await refuse(request, answer, refusal)

    async def _serve(self, request: Request, answer: Answer) -> None:
        if "x-fastcgi-no-query" in request.headers:  # DELETE ?tagging would delete the object
            raise S3Error("NotImplemented", "The web server must pass the query on: add fastcgi_param REQUEST_URI")
        hosted, bucket, key = self._target(request)
        if request.method == "OPTIONS":
            rules = await s3_cors.rules_of(self._accounts, await self._likely_owners(request), bucket)
            await s3_cors.preflight(request, answer, rules)
            return
        form = None
        headers: Mapping[str, str]
        try:
            if request.method == "POST" and bucket and not key and "delete" not in request.query:
                form = await self._form(request)
                who = identity(await signature.check_form(form.fields, self._users))
                form.check_policy(bucket, self._clock.time())
                signed, headers, key = None, form.headers, form.fields["key"].encode()
            else:
                signed = await signature.check(request, self._users, self._clock.time(), bucket if hosted else "")
                who, headers = self._identity(signed), signature.all_headers(request)
        except S3Error:
            with suppress(SheepdogError, TimeoutError):  # a script in a browser may learn why it was refused
                await self._allow_origin(request, answer, None, bucket)
            raise
        await self._allow_origin(request, answer, who.account, bucket)
        if not who.may_write and request.method not in READS:
            raise S3Error("AccessDenied", f"User {who.name} has read-only access")
        call = Call(request, answer, headers, who, signed, bucket, key, self._accounts, self._expire)
        if form is not None:
            check_headers("POST", headers, "PostObject", (*BODY, "x-amz-tagging"))
            check_key(key)
            await s3_form.post(call, form)
            return
        operation = choose(request.method, "object" if key else "bucket" if bucket else "service", call.query, headers)
        if key:
            check_key(key)
            check_version(call.query.get("versionId"))
        await operation.run(call)

    @staticmethod
    async def _form(request: Request) -> s3_form.Form:
        check_parameters("POST", request.query, "PostObject", ())
        check_headers("POST", signature.all_headers(request), "PostObject", ())
        return await s3_form.Form.read(request)

    def _identity(self, signed: signature.Signed | None) -> Identity:
        if signed is not None:
            return identity(signed.user)
        if not self._options.anonymous:
            raise S3Error("AccessDenied", "Requests must be signed: 'dog http user add' creates keys")
        return Identity("anonymous", ACCOUNT, self._options.anonymous == "write")

    def _target(self, request: Request) -> tuple[bool, str, bytes]:
        """(whether the host names the bucket, the bucket, the key)"""
        host = request.headers.get("host", "").rpartition(":")[0] or request.headers.get("host", "")
        domain = self._options.domain
        if domain and host.lower().endswith(f".{domain}"):
            return True, host[: -len(domain) - 1].lower(), segments(request.path, 1)[0]
        parts = [*segments(request.path, 2), b""]
        return False, parts[0].decode("utf-8", "replace"), parts[1]

    async def _allow_origin(self, request: Request, answer: Answer, account: str | None, bucket: str) -> None:
        """Adds the CORS headers that the bucket's rules allow to the response to a cross-origin request."""
        if (origin := request.headers.get("origin")) and bucket:
            owners = [account] if account else await self._likely_owners(request)
            rules = await s3_cors.rules_of(self._accounts, owners, bucket)
            answer.add(s3_cors.allowed(rules, origin, request.method) or ([s3_cors.VARY] if rules else []))

    async def _likely_owners(self, request: Request) -> list[str]:
        """The accounts that may own the bucket of an unauthenticated request. Only a presigned URL names one."""
        user = await self._users.by_access_key(_access_key(request.query))
        return [user.account] if user else await self._users.accounts()


def _access_key(query: Mapping[str, str]) -> str:
    return query.get("AWSAccessKeyId") or query.get("X-Amz-Credential", "").rsplit("/", 4)[0]


def refusal_for(error: Exception, request: Request) -> S3Error:
    """The S3 error that the client gets for an exception."""
    if isinstance(error, S3Error):
        return error
    if isinstance(error, (NoContainer, NoAccount)):
        return S3Error("NoSuchBucket", "The specified bucket does not exist")
    if isinstance(error, TooLarge):
        return S3Error("MaxMessageLengthExceeded", str(error))
    if isinstance(error, (Malformed, BadName)):
        return S3Error("InvalidRequest", str(error))
    if isinstance(error, StoreFull):
        return S3Error("StorageFull", "The cluster is full")
    if isinstance(error, Changed):
        return S3Error("OperationAborted", str(error))
    if isinstance(error, (SheepdogError, TimeoutError, Vanished)):
        logger.warning("%s %s: %s", request.method, request.path.decode("latin-1"), str(error) or "timed out")
        return S3Error("ServiceUnavailable", unavailable_text(error))
    logger.error("%s %s failed", request.method, request.path.decode("latin-1"), exc_info=error)
    return S3Error("InternalError", "Internal error; see the log of the sheep for details")


async def refuse(request: Request, answer: Answer, error: S3Error) -> None:
    """Sends the error response."""
    resource = unquote(request.path.decode("latin-1"), errors="replace")
    about = [("Code", error.code), ("Message", str(error)), ("Resource", resource), ("RequestId", answer.request_id)]
    await answer.whole(error.status, document("Error", about, namespace=False), error.headers, XML)
