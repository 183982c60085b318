"""The routes of tokens, and of the caller's own rights."""

from dataclasses import dataclass
from typing import Annotated, Literal

from fastapi import Request
from pydantic import Field

from sheepdog.client.management import NotPermitted, Page, Token
from sheepdog_frontend_rest.access import Caller
from sheepdog_frontend_rest.routes.common import LIMIT, After, Api, Body, Limit, Number, Routes, paged

routes = Routes("access")


class NewToken(Body):
    """A token to create. Without a prefix and labels, it applies to the whole cluster."""

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9.-]{0,63}$")]
    role: Literal["administrator", "client"] = "administrator"
    """An administrator may change what is in the scope, and a client may only read."""
    prefix: Annotated[str, Field(max_length=255)] = ""
    labels: dict[str, str] = Field(default_factory=dict)
    quota_bytes: Number | None = None
    """Limits the sizes of its volumes and their snapshots together."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A new token. The cluster cannot show it again."""

    name: str
    token: str


@dataclass(frozen=True, slots=True)
class Rights:
    """Who the caller is, and which volumes it may use. `names` comes from a client's certificate."""

    who: str
    role: Literal["administrator", "client"]
    prefix: str
    labels: dict[str, str]
    names: list[str] | None
    quota_bytes: int | None


@routes("GET", "/whoami")
async def whoami(request: Request) -> Rights:
    """Returns the rights of the caller."""
    caller: Caller = request.state.caller
    scope = caller.scope
    names = None if scope.names is None else sorted(scope.names)
    return Rights(caller.who, caller.role, scope.prefix, dict(scope.labels), names, scope.quota_bytes)


@routes("GET", "/tokens")
async def list_tokens(request: Request, api: Api, after: After = "", limit: Limit = LIMIT) -> Page[Token]:
    """Lists the valid tokens, without their secrets."""
    if request.state.caller.role != "administrator":
        raise NotPermitted("only an administrator may list tokens")
    return paged(await api.list_tokens(), lambda token: token.name, after, limit)


@routes("POST", "/tokens", 201)
async def create_token(api: Api, new: NewToken) -> Secret:
    """Creates a token. A repetition gets 409; revoke the token then, and create it again."""
    return Secret(new.name, await api.create_token(**new.model_dump()))


@routes("DELETE", "/tokens/{name}", 204)
async def revoke_token(api: Api, name: str) -> None:
    """Revokes a token. On return, every node refuses it. A repetition gets 404."""
    await api.revoke_token(name, missing_ok=False)
