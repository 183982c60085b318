"""The base of management commands. A subclass declares a command's name and fields, for the sender and the node."""

from __future__ import annotations

import types
from collections.abc import Mapping, Sequence
from functools import cache
from typing import (
    Annotated,
    Any,
    ClassVar,
    Self,
    TypeAlias,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

from sheepdog.errors import ProtocolError

Answer: TypeAlias = dict[str, Any]  # Any: any value that CBOR can encode, here and below
U32: TypeAlias = Annotated[int, 1 << 32]

_KEYS = {"disk_class": "class", "pass_kind": "pass", "size_bytes": "bytes"}  # for keys that cannot be field names
_WORDS = {int: "an unsigned integer", float: "a number", bytes: "a byte string", str: "a string"}


@dataclass_transform(kw_only_default=True)
class _Fields:
    """Holds only the given fields. It is not a dataclass, because each of those slows the start of ``dog``."""

    def __init__(self, **fields: Any) -> None:
        assert all(hasattr(self, name) for name in fields), f"{type(self).__name__} lacks one of {sorted(fields)}"
        self.__dict__.update(fields)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)


class Command(_Fields):
    """A management command. The node checks the type of each field before a handler sees it.

    Every field has a default, which stands for an absent key. Its type is ``int`` (unsigned, 64 bits), ``U32``,
    ``float``, ``bool``, ``bytes``, ``str``, a ``Sequence`` of one, one of these or ``None``, or ``Any``.
    """

    do: ClassVar[str]
    """The name on the wire."""
    room: ClassVar[int] = 4096
    """The maximum size of the answer in bytes."""
    query: ClassVar[bool] = False
    """Whether the command changes nothing, so that the audit log omits it."""
    any_status: ClassVar[bool] = False
    """Whether a node also answers while the cluster is unformatted, or waits for members."""

    scope: Any = None
    """The volumes to which a tenant's command is restricted."""
    bearer: Any = None
    """The name and digest of the token that must be valid when the command takes effect."""

    def pack(self) -> dict[str, Any]:
        """The map that is sent, without ``do``."""
        given = {_KEYS.get(name, name): value for name, value in vars(self).items() if value is not None}
        return given | {"room": self.room}

    @classmethod
    def unpack(cls, fields: Mapping[str, Any]) -> Self:
        """Builds the command from a received map, and ignores the keys of later releases.

        :raises ProtocolError: a field has another type.
        """
        plain: type = cls
        return cls(**{name: _checked(key, fields[key], kind) for name, key, kind in _declared(plain) if key in fields})


@cache
def _declared(command: type) -> list[tuple[str, str, Any]]:
    hints = get_type_hints(command, include_extras=True).items()
    return [(name, _KEYS.get(name, name), kind) for name, kind in hints if get_origin(kind) is not ClassVar]


def _checked(key: str, value: Any, kind: Any, end: int = 1 << 64) -> Any:
    origin, inner = get_origin(kind), get_args(kind)
    if kind is Any or kind is bool:
        return value if kind is Any else bool(value)
    if origin in (Union, types.UnionType):
        return None if value is None else _checked(key, value, inner[0])
    if origin is Annotated:
        return _checked(key, value, *inner)
    if origin is Sequence:
        if not isinstance(value, list | tuple):
            raise ProtocolError(f"field {key!r} is not a list")
        if inner[0] is not Any and not all(_fits(one, inner[0], end) for one in value):
            raise ProtocolError(f"an item of field {key!r} is not {_WORDS[inner[0]]}")
        return list(value)
    if not _fits(value, kind, end):
        raise ProtocolError(f"field {key!r} is not {_WORDS[kind]}" + f" below {end}" * (kind is int))
    return kind(value)


def _fits(value: object, kind: type, end: int) -> bool:
    if kind is float:
        return isinstance(value, int | float) and abs(value) < end
    return isinstance(value, int) and 0 <= value < end if kind is int else isinstance(value, kind)
