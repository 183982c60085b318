"""The option ``--disk-class [DIR=]CLASS`` of ``sheep``, ``sheep init`` and ``sheep join``."""

from __future__ import annotations

from sheepdog.errors import InvalidParameters
from sheepdog.model.disk_classes import class_name
from sheepdog_cli.typed_paths import absolute


def named_class(text: str) -> tuple[str, str]:
    """The absolute directory, which is ``/`` if none is given, and the class.

    :raises InvalidParameters: the text names no class.
    """
    directory, _, name = text.rpartition("=")
    if not name.strip():
        raise InvalidParameters(f"the disk class is missing in {text!r:.80}; write ssd or /disk1=ssd, for example")
    return absolute(directory.strip() or "/"), class_name(name)
