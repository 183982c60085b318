"""A management command is declared once, and the node checks its fields by that declaration."""

from collections.abc import Sequence

import pytest

from sheepdog.contracts.command_fields import U32, Command
from sheepdog.errors import ProtocolError
from sheepdog.wire import commands


class Sample(Command):
    do = "sample"
    vid: U32 = 0
    size: int = 7
    seconds: float = 0.0
    name: bytes = b""
    disk_class: str | None = None
    force: bool = False
    tags: Sequence[bytes] = ()


def test_only_given_fields_are_sent():
    """An older node tells some absent fields from empty ones, and some keys are not Python names."""
    command = Sample(name=b"", disk_class="ssd", scope=None)

    assert command.pack() == {"name": b"", "class": "ssd", "room": 4096}
    assert Sample.unpack(command.pack() | {"later": 1}) == Sample(name=b"", disk_class="ssd")
    assert (Sample.unpack({}).size, Sample.unpack({"force": 1}).force) == (7, True)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("vid", 1 << 32), ("size", -1), ("size", 1 << 64), ("size", "1"), ("size", None), ("seconds", float("nan")),
        ("name", "text"), ("class", b"ssd"), ("tags", b"one"), ("tags", [b"one", 2]),
    ],
)  # fmt: skip
def test_another_type_is_refused(key, value):
    """The error names the field."""
    with pytest.raises(ProtocolError, match=f"field '{key}'"):
        Sample.unpack({key: value})


@pytest.mark.parametrize("kind", commands.DECLARED.values())
def test_every_field_is_checked(kind):
    """Each declaration uses only types that the check knows, and accepts its own defaults."""
    keys = {"disk_class": "class", "pass_kind": "pass", "size_bytes": "bytes"}
    names = [name for base in kind.__mro__[:-3] for name in vars(base).get("__annotations__", ())]
    defaults = {name: getattr(kind, name) for name in names}

    found = kind.unpack({keys.get(name, name): value for name, value in defaults.items()})

    assert vars(found) == {name: [] if value == () else value for name, value in defaults.items()}
