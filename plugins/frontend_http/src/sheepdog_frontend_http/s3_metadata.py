"""The metadata of an object, and its form in S3's headers and documents.

The keys of an onode's metadata are the headers of ``STORED``, and: ``user`` (user metadata), ``tags``, ``sums``
(checksums by kind), ``upload`` (the multipart upload that made it) and ``parts`` (runs of [size, count]).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl
from xml.etree.ElementTree import Element

from sheepdog_frontend_http.http import http_date
from sheepdog_frontend_http.layout import METADATA_BYTES_MAX, Onode, pack_metadata
from sheepdog_frontend_http.s3_errors import S3Error

type Metadata = dict[str, Any]  # Any: what JSON carries

STORED: Final = (
    "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip
USER: Final = "x-amz-meta-"
TYPE_DEFAULT: Final = "binary/octet-stream"
TAGS_MAX: Final = 10
TAG_KEY_MAX: Final = 128
TAG_VALUE_MAX: Final = 256


def metadata_of(headers: Mapping[str, str]) -> Metadata:
    """The metadata that is stored from the headers of an upload.

    :raises S3Error: it is too large, or the tags are not valid.
    """
    kept: Metadata = {name: headers[name] for name in STORED if headers.get(name)}
    if "aws-chunked" in kept.get("content-encoding", "").lower():
        encodings = [part.strip() for part in kept.pop("content-encoding").split(",")]
        if left := ", ".join(part for part in encodings if part and part.lower() != "aws-chunked"):
            kept["content-encoding"] = left
    if own := {name.removeprefix(USER): value for name, value in headers.items() if name.startswith(USER)}:
        kept["user"] = own
    return updated(kept, tags=_tags(parse_qsl(headers.get("x-amz-tagging", ""), keep_blank_values=True)))


def updated(metadata: Metadata, **changes: object) -> Metadata:
    """The metadata with other values for some keys; an empty value removes its key.

    The sizes of the parts are dropped if there is no room for everything.

    :raises S3Error: there is no room for the rest either.
    """
    made = {key: value for key, value in {**metadata, **changes}.items() if value}
    if len(pack_metadata(made)) > METADATA_BYTES_MAX:
        made.pop("parts", None)
        if len(pack_metadata(made)) > METADATA_BYTES_MAX:
            raise S3Error("MetadataTooLarge", f"Headers and tags of an object may take {METADATA_BYTES_MAX} bytes")
    return made


def tags_of(root: Element) -> dict[str, str]:
    """The tags of a ``Tagging`` document.

    :raises S3Error: they are not valid.
    """
    if root.find("TagSet") is None:
        raise S3Error("MalformedXML", "Tagging must have a TagSet")
    return _tags((tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in root.iter("Tag"))


def _tags(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    tags: dict[str, str] = {}
    for key, value in pairs:
        if not 0 < len(key) <= TAG_KEY_MAX or len(value) > TAG_VALUE_MAX:
            raise S3Error(
                "InvalidTag",
                f"A tag must have a key of 1 to {TAG_KEY_MAX} and a value of 0 to {TAG_VALUE_MAX} characters",
            )
        if key in tags or len(tags) == TAGS_MAX:
            raise S3Error("InvalidTag", f"An object may have at most {TAGS_MAX} tags, with different keys")
        tags[key] = value
    return tags


def headers_of(onode: Onode, query: Mapping[str, str]) -> list[tuple[str, str]]:
    """The headers that an object is sent with, except its checksums."""
    metadata = onode.metadata
    shown = [("ETag", f'"{onode.etag}"'), ("Last-Modified", http_date(onode.modified // 10**9)),
             ("Accept-Ranges", "bytes")]  # fmt: skip
    for name in STORED:
        value = query.get(f"response-{name}") or metadata.get(name) or (TYPE_DEFAULT if name == "content-type" else "")
        if value:
            shown.append((name, str(value)))
    shown += [(f"{USER}{name}", str(value)) for name, value in metadata.get("user", {}).items()]
    if metadata.get("tags"):
        shown.append(("x-amz-tagging-count", str(len(metadata["tags"]))))
    return shown
