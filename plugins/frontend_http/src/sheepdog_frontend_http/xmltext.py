"""Writes and parses S3's XML. Object names can be any text, so special characters become numeric references."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers.expat import ExpatError, ParserCreate

from anyio.lowlevel import checkpoint

from sheepdog_frontend_http.s3_errors import S3Error

type Value = str | int | bool | Sequence[tuple[str, Value]]

NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
DEPTH_MAX: Final = 16
ELEMENTS_MAX: Final = 100_000  # 10,000 parts with all checksums need fewer
TAG_BYTES_MAX: Final = 64 * 1024
STEP_BYTES: Final = 16 * 1024
_SPECIAL = re.compile('[&<>"\x00-\x08\x0b-\x1f\x7f-\x9f\ufffe\uffff]')


def escape(text: str) -> str:
    """The text inside an element. Characters that XML 1.0 has no form for are written as S3 does: by number."""
    return _SPECIAL.sub(lambda found: f"&#{ord(found[0])};", text)


def element(name: str, value: Value) -> str:
    """One element with what is in it."""
    if isinstance(value, bool):
        return f"<{name}>{str(value).lower()}</{name}>"
    if isinstance(value, (str, int)):
        return f"<{name}>{escape(str(value))}</{name}>"
    return f"<{name}>{''.join(element(*inner) for inner in value)}</{name}>"


def document(name: str, value: Iterable[tuple[str, Value]], *, namespace: bool = True) -> bytes:
    """A whole document."""
    return _whole(name, "".join(element(*inner) for inner in value), namespace)


async def document_in_steps(name: str, value: Iterable[tuple[str, Value]]) -> bytes:
    """As ``document``, for one with many elements."""
    parts, length = [], 0
    for inner in value:
        parts.append(element(*inner))
        length += len(parts[-1])
        if length > STEP_BYTES:
            length = 0
            await checkpoint()
    return _whole(name, "".join(parts), True)


def _whole(name: str, inside: str, namespace: bool) -> bytes:
    about = f' xmlns="{NAMESPACE}"' if namespace else ""
    text = f'<?xml version="1.0" encoding="UTF-8"?>\n<{name}{about}>{inside}</{name}>'
    return text.encode("utf-8", "replace")


def _refuse(*_: object) -> None:
    """Refuses a DOCTYPE, whose entities could expand a small document into a huge one."""
    raise S3Error("MalformedXML", "The document must not have a DOCTYPE")


def parse(data: bytes, name: str) -> Element:
    """The root of a small document, without namespaces.

    :raises S3Error: it is not valid XML, or has another root.
    """
    *_, root = _parsing(data, name)
    assert root is not None, "the last step gives it"
    return root


async def parse_in_steps(data: bytes, name: str) -> Element:
    """As ``parse``, for a document of any permitted size."""
    steps = _parsing(data, name)
    while (root := next(steps)) is None:
        await checkpoint()
    return root


def _parsing(data: bytes, name: str) -> Iterator[Element | None]:
    """Yields ``None`` after each step, and then the root."""
    builder = TreeBuilder()
    parser = ParserCreate()
    parser.buffer_text = True
    depth = count = 0

    def start(tag: str, attributes: dict[str, str]) -> None:
        nonlocal depth, count
        depth, count = depth + 1, count + 1
        if depth > DEPTH_MAX:
            raise S3Error("MalformedXML", f"The document is nested more than {DEPTH_MAX} deep")
        if count > ELEMENTS_MAX:
            raise S3Error("MalformedXML", f"The document has more than {ELEMENTS_MAX} elements")
        builder.start(tag.rpartition(":")[2], attributes)

    def end(tag: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(tag.rpartition(":")[2])

    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = _refuse
    try:
        for at in range(0, len(data), STEP_BYTES):
            if at - parser.CurrentByteIndex > TAG_BYTES_MAX:  # the parser would take the whole tag in one step
                raise S3Error("MalformedXML", f"The document has a tag of more than {TAG_BYTES_MAX} bytes")
            parser.Parse(data[at : at + STEP_BYTES], False)
            yield None
        parser.Parse(b"", True)
        root = builder.close()
    except (ExpatError, ValueError, LookupError) as error:
        raise S3Error("MalformedXML", f"The body is not valid XML: {error}") from None
    if root.tag != name:
        raise S3Error("MalformedXML", f"The body must be a {name}")
    yield root


def only(element: Element, *names: str) -> Element:
    """The element, which has no other children than these.

    :raises S3Error: it has one that would be ignored.
    """
    for child in element:
        if child.tag not in names:
            raise S3Error("NotImplemented", f"The element {child.tag} of {element.tag} is not implemented")
    return element


def children(element: Element) -> list[tuple[str, Value]]:
    """What is inside a parsed element, for ``document``."""
    return [(child.tag, children(child) if len(child) else child.text or "") for child in element]
