"""The FastAPI application: all routes, the form of errors, and the OpenAPI document."""

from __future__ import annotations

from dataclasses import is_dataclass
from http import HTTPStatus

from fastapi import Depends, FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.security import HTTPBearer
from pydantic import ConfigDict, with_config
from starlette.exceptions import HTTPException
from starlette.routing import Route

import sheepdog
import sheepdog.client.management as management
from sheepdog.api import SheepdogError
from sheepdog_frontend_rest.access import DOCUMENT_PATH
from sheepdog_frontend_rest.replies import Error, failure, refusal
from sheepdog_frontend_rest.routes import cluster, hosts, nvme, schedules, snapshots, tokens, trash, volumes

_ROUTERS = [subject.routes.router for subject in (volumes, snapshots, trash, nvme, schedules, cluster, hosts, tokens)]
_ERRORS = {
    400: "The body is not JSON.",
    401: "The token or certificate is missing, wrong or revoked.",
    403: "The role, scope or quota does not allow the request.",
    404: "The object does not exist, or is outside the scope.",
    409: "The present state of the object excludes the request.",
    413: "The body is too large.",
    422: "A parameter is invalid.",
    503: "The cluster cannot serve the request now. Repeat it, also through another node.",
    507: "The cluster is full.",
}
_DESCRIPTION = """Manages the volumes of a Sheepdog cluster. Every node that runs the plugin gives the same answers.

Sizes are bytes, and times are seconds since 1970. A request can be repeated after a timeout, unless its description
says otherwise. Authenticate with a token from `dog token create`, or with a client certificate of the cluster."""


def build() -> FastAPI:
    """Returns the application, with its document ready."""
    for record in (Error, *(getattr(management, name) for name in management.__all__)):
        if isinstance(record, type) and is_dataclass(record):
            with_config(ConfigDict(use_attribute_docstrings=True))(record)  # describes its fields in the document
    application = FastAPI(
        title="Sheepdog",
        version=sheepdog.__version__,
        description=_DESCRIPTION,
        openapi_url=DOCUMENT_PATH,
        docs_url=None,  # these pages load scripts from other sites
        redoc_url=None,
        redirect_slashes=False,
        dependencies=[Depends(HTTPBearer(scheme_name="token", auto_error=False))],  # for the document; Guard checks it
        responses={status: {"model": Error, "description": text} for status, text in _ERRORS.items()},
        generate_unique_id_function=lambda route: route.name,
        exception_handlers={
            SheepdogError: _refused,
            RequestValidationError: _invalid,
            HTTPException: _not_routed,
            Exception: _crashed,
        },
    )
    for router in _ROUTERS:
        application.include_router(router)
    application.openapi()
    return application


async def _refused(request: Request, error: SheepdogError) -> Response:
    request.state.result = str(error)
    return refusal(error)


async def _invalid(request: Request, error: RequestValidationError) -> Response:
    """Names the fields, but does not repeat their values: one may be a passphrase."""
    problems = [f"{'.'.join(map(str, one['loc']))[:100]}: {one['msg']}" for one in error.errors()[:10]]
    request.state.result = "invalid request"
    return failure(422, "InvalidParameters", "; ".join(problems))


async def _not_routed(request: Request, error: HTTPException) -> Response:
    status = HTTPStatus(error.status_code)
    request.state.result = status.phrase
    text = f"{error.detail}; {DOCUMENT_PATH} describes the API"
    headers = {"Allow": _allowed(request.scope["path"])} if status is HTTPStatus.METHOD_NOT_ALLOWED else None
    return failure(status, status.phrase.replace(" ", ""), text, headers)


def _allowed(path: str) -> str:
    """The methods of all routes with that path. The framework would name only those of the first."""
    routes = (route for router in _ROUTERS for route in router.routes if isinstance(route, Route))
    matching = [route.methods or () for route in routes if route.path_regex.match(path)]
    return ", ".join(sorted({method for methods in matching for method in methods})) or "GET"


async def _crashed(request: Request, error: Exception) -> Response:
    return failure(500, "InternalError", "the request failed; see the log of the sheep for details")
