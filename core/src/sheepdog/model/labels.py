"""Labels of volumes: ``team=web``, or a word alone. They are kept as settings (``model.settings``)."""

from __future__ import annotations

import json
from collections.abc import Mapping

from sheepdog.errors import ProtocolError

LABELS_MAX = 32  # of one volume
LABEL_BYTES_MAX = 100


def parse(text: str) -> tuple[str, str]:
    """Key and value of ``key=value`` or ``key``.

    :raises ValueError: it is not a label; the message says why.
    """
    key, _, value = text.partition("=")
    key, value = key.strip(), value.strip()
    if not key:
        raise ValueError(f"{text!r} is not a valid label: use KEY=VALUE, such as team=web, or a single word")
    if not text.isprintable() or "," in key:
        raise ValueError(
            f"{text!r} is not a valid label: its key contains a comma, or it contains unprintable characters"
        )
    if len(text.encode("utf-8", "surrogateescape")) > LABEL_BYTES_MAX:
        raise ValueError(f"a label has at most {LABEL_BYTES_MAX} bytes: {text[:40]}...")
    return key, value


def shown(labels: Mapping[str, str]) -> str:
    """Such as ``prod, team=web``."""
    return ", ".join(f"{key}={value}" if value else key for key, value in sorted(labels.items()))


def pack(labels: Mapping[str, str]) -> str | None:
    """The text of the setting; ``None`` for no labels.

    :raises ValueError: there are too many.
    """
    if len(labels) > LABELS_MAX:
        raise ValueError(f"a vdi has at most {LABELS_MAX} labels")
    return json.dumps(dict(sorted(labels.items())), ensure_ascii=False, separators=(",", ":")) if labels else None


def unpack(text: str | None) -> dict[str, str]:
    """Parses the text of a setting.

    :raises ProtocolError: it is not a list of labels.
    """
    if text is None:
        return {}
    try:
        return {str(key): str(value) for key, value in json.loads(text).items()}
    except (ValueError, AttributeError):
        raise ProtocolError(f"{text[:100]!r} is not a valid list of labels") from None


def matches(labels: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Whether ``labels`` has all wanted labels. A wanted label without a value matches any value."""
    return all(key in labels and value in ("", labels[key]) for key, value in wanted.items())
