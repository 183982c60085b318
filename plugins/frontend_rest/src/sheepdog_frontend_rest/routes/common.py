"""What all routes share: their registration, the parameters that name things, and paging."""

import re
from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import Annotated, Any, TypeVar

from fastapi import APIRouter, Depends, Path, Query, Request, Response
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, SecretStr

from sheepdog.api import InvalidParameters
from sheepdog.client.management import ById, Management, Page, SnapshotRef, VolumeRef
from sheepdog_frontend_rest.replies import Json

F = TypeVar("F", bound=Callable[..., Awaitable[Any]])  # Any: each route has its own result

VOLUME = "The id or name of a volume. Put `name:` before a name that looks like an id, or begins with `name:`."
SNAPSHOT = "The id of a snapshot, or `VOLUME@TAG`, or `VOLUME@NUMBER`."
_ID = re.compile(r"[0-9a-fA-F]{22}")


class Body(BaseModel):
    """The base of request bodies. A misspelled field is an error, and is not ignored."""

    model_config = ConfigDict(extra="forbid", strict=True, use_attribute_docstrings=True)


class Routes:
    """The routes of one subject."""

    def __init__(self, tag: str) -> None:
        self.router = APIRouter(prefix="/v1", tags=[tag])

    def __call__(self, method: str, path: str, status: int = 200) -> Callable[[F], F]:
        """Registers a coroutine. Its annotations describe the route, and ``Json`` renders its result."""

        def register(endpoint: F) -> F:
            @wraps(endpoint)
            async def respond(**arguments: Any) -> Response:  # Any: as the endpoint declares them
                result = await endpoint(**arguments)
                return Response(status_code=status) if status == 204 else Json(result, status)

            self.router.add_api_route(path, respond, methods=[method], status_code=status)
            return endpoint

        return register


async def _management(request: Request) -> Management:
    found: Management = request.state.management
    if request.method != "GET":
        request.state.arguments = await _audited_arguments(request)
    return found


async def _audited_arguments(request: Request) -> str:
    """The query and those fields of the body that name things. No other field is logged, so no secret is."""
    try:
        fields = await request.json()
    except ValueError, RecursionError:
        fields = None
    named = fields if isinstance(fields, dict) else {}
    words = [f"{key}={named[key]}" for key in ("name", "volumes", "tag", "size_bytes", "role") if key in named]
    return " ".join(filter(None, [request.scope["query_string"].decode("latin-1"), *words]))


def _whole(value: object) -> object:
    """JSON does not distinguish 5 from 5.0."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


Api = Annotated[Management, Depends(_management)]
Number = Annotated[int, Field(ge=0, lt=1 << 53), BeforeValidator(_whole)]
Size = Annotated[int, Field(ge=1, le=1 << 54), BeforeValidator(_whole)]
Name = Annotated[str, Field(min_length=1, max_length=255)]
Redundancy = Annotated[str, Field(pattern=r"^([0-9]{1,2}(:[0-9]{1,2})?)?$")]
DiskClass = Annotated[str, Field(pattern=r"^([A-Za-z0-9][A-Za-z0-9_-]{0,15})?$")]
Passphrase = Annotated[SecretStr, Field(min_length=1, max_length=4096, strict=False)]
VolumeInPath = Annotated[str, Path(description=VOLUME)]
SnapshotInPath = Annotated[str, Path(description=SNAPSHOT)]
Force = Annotated[bool, Query(description="Proceed even if a client has it open.")]
After = Annotated[str, Query(description="The `next` of the previous page.")]
Limit = Annotated[int, Query(ge=1, le=1000, description="The largest number of items on the page.")]
LIMIT = 100


def volume_ref(text: str) -> VolumeRef:
    """The volume that a parameter names."""
    return ById(text) if _ID.fullmatch(text) else text.removeprefix("name:")


def snapshot_ref(text: str) -> SnapshotRef:
    """The snapshot that a parameter names."""
    volume, at, selector = text.rpartition("@")
    if not at:
        return ById(text)
    return volume, int(selector) if selector.isascii() and selector.isdecimal() and len(selector) < 11 else selector


def paged[T](items: Sequence[T], key: Callable[[T], str], after: str, limit: int) -> Page[T]:
    """A page of a short list, which the API returns whole."""
    try:
        cursor = bytes.fromhex(after)
    except ValueError:
        raise InvalidParameters(f"{after!r:.40} is not the 'next' of a page") from None
    by_key = {key(item).encode("utf-8", "surrogateescape"): item for item in items}
    rest = sorted(one for one in by_key if one > cursor)
    return Page([by_key[one] for one in rest[:limit]], rest[limit - 1].hex() if len(rest) > limit else None)
