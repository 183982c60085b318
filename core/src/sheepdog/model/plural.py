"""A count with its noun, for messages."""

from __future__ import annotations


def plural(count: int, singular: str, many: str | None = None, *, grouped: bool = False) -> str:
    """The count and the matching form of the noun: ``1 volume``, ``2 volumes``, ``2 copies``, ``2 sheep``.

    :param many: the plural, if it is irregular or a verb must agree: ``plural(n, "node is", "nodes are")``.
    :param grouped: separate thousands with commas.
    """
    if many is None:
        if singular.endswith("sheep"):
            many = singular
        elif singular.endswith("y") and singular[-2:-1] not in "aeiou":
            many = f"{singular[:-1]}ies"
        else:
            many = f"{singular}s"
    return f"{count:{',' if grouped else ''}} {singular if count == 1 else many}"
