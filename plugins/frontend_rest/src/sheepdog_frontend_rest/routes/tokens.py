"""The routes of tokens, and of the caller's own rights."""

from dataclasses import dataclass
from typing import Annotated, Literal

from fastapi import Request
from pydantic import Field

from sheepdog.client.management import NotPermitted, Page, Share, Token
from sheepdog_frontend_rest.access import Caller
from sheepdog_frontend_rest.routes.common import (
    LIMIT,
    After,
    Api,
    Body,
    DiskClass,
    Limit,
    Number,
    Redundancy,
    Routes,
    Size,
    paged,
)

routes = Routes("access")


class NewToken(Body):
    """A token to create. Without a prefix and labels, it applies to the whole cluster."""

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9.-]{0,63}$")]
    role: Literal["administrator", "client"] = "administrator"
    """An administrator may change what is in the scope, and a client may only read."""
    prefix: Annotated[str, Field(max_length=255)] = ""
    labels: dict[str, str] = Field(default_factory=dict)
    quota_bytes: Number | None = None
    """Limits the sizes of the volumes and snapshots that it makes, with those in the trash."""
    iops_max: Number = 0
    """Its new volumes get this limit, and it cannot raise it."""
    bandwidth_max: Number = 0
    """Likewise, in bytes per second."""
    redundancies: Annotated[list[Redundancy], Field(max_length=32)] = Field(default_factory=list)
    """Those that its new volumes may have; by default any."""
    disk_classes: Annotated[list[DiskClass], Field(max_length=32)] = Field(default_factory=list)
    """Likewise; `any` stands for no class."""
    lifetime_s: Size | None = None
    """It expires after so many seconds."""
    share: dict[Literal["volumes", "snapshots", "jobs", "ids", "rows", "bytes"], Number] = Field(default_factory=dict)
    """Limits in place of the defaults of a tenant's share."""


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
    iops_max: int
    bandwidth_max: int
    redundancies: tuple[str, ...]
    disk_classes: tuple[str, ...]
    expires: float | None


@dataclass(frozen=True, slots=True)
class Quota:
    """How much the caller holds, and how much it may hold. What an operator has made does not count."""

    held_bytes: int
    quota_bytes: int | None


@routes("GET", "/whoami")
async def whoami(request: Request) -> Rights:
    """Returns the rights of the caller."""
    caller: Caller = request.state.caller
    scope = caller.scope
    names = None if scope.names is None else sorted(scope.names)
    return Rights(
        caller.who, caller.role, scope.prefix, dict(scope.labels), names, scope.quota_bytes, scope.iops_max,
        scope.bandwidth_max, scope.redundancies, scope.disk_classes, caller.expires,
    )  # fmt: skip


@routes("GET", "/quota")
async def quota(request: Request, api: Api) -> Quota:
    """Returns the size of the caller's volumes, snapshots and trash, and its quota."""
    return Quota(await api.held_bytes(), request.state.caller.scope.quota_bytes)


@routes("GET", "/share")
async def get_share(api: Api) -> dict[str, Share]:
    """Returns a tenant's use and limit of `volumes`, `snapshots`, `jobs`, `ids`, `rows` and `bytes`."""
    return await api.get_share()


@routes("GET", "/tokens")
async def list_tokens(request: Request, api: Api, after: After = "", limit: Limit = LIMIT) -> Page[Token]:
    """Lists the tokens that are not revoked, without their secrets."""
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
