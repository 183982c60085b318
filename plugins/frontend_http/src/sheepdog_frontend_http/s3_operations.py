"""The S3 operations that are implemented, each with the query parameters and headers that it obeys.

A request that carries anything else with a meaning in S3 is refused with 501 before anything is done. So a feature that
is missing here, or that S3 adds later, cannot be accepted and then ignored. See docs/reference/object-api.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from sheepdog_frontend_http import (
    checksums,
    s3_buckets,
    s3_copy,
    s3_cors,
    s3_lifecycle,
    s3_listings,
    s3_multipart,
    s3_objects,
)
from sheepdog_frontend_http.s3_buckets import absent, empty, get_record, remove_record
from sheepdog_frontend_http.s3_call import Call
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_metadata import STORED, USER

READS: Final = ("GET", "HEAD")
COPY: Final = "x-amz-copy-source"

# Groups of headers.
SUMS: Final = tuple(checksums.PREFIX + kind for kind in checksums.KINDS)
ALGORITHM: Final = "x-amz-checksum-algorithm"
BODY: Final = (*SUMS, ALGORITHM, "x-amz-sdk-checksum-algorithm", "x-amz-trailer", "x-amz-decoded-content-length")
IF_WRITE: Final = ("if-match", "if-none-match")
IF_READ: Final = (*IF_WRITE, "if-modified-since", "if-unmodified-since")
SOURCE: Final = (COPY, *(f"{COPY}-{name}" for name in IF_READ))

MEANINGFUL_HEADERS: Final = frozenset((*IF_READ, "content-range"))
"""Besides ``x-amz-*``: the headers that would change what a write does."""

HARMLESS: Final[Mapping[str, Collection[str] | None]] = {
    "x-amz-acl": ("private", "bucket-owner-read", "bucket-owner-full-control"),  # one account owns bucket and object
    "x-amz-storage-class": ("standard",),
    "x-amz-object-ownership": ("bucketownerenforced",),
    "x-amz-bucket-object-lock-enabled": ("false",),
    "x-amz-object-lock-legal-hold": ("off",),
    "x-amz-server-side-encryption-bucket-key-enabled": ("false",),
    "x-amz-checksum-type": ("full_object",),
    "x-amz-checksum-mode": None,
    "x-amz-bypass-governance-retention": None,  # no object is locked
    "x-amz-optional-object-attributes": ("restorestatus",),  # no object is archived
    "x-amz-transition-default-minimum-object-size": None,  # no rule has a transition
    "x-amz-request-payer": None,
    "x-amz-date": None,
    "x-amz-content-sha256": None,
    "x-amz-security-token": None,
    "x-amz-user-agent": None,
    "x-amz-api-version": None,
    "x-amz-te": None,
    "x-amz-cf-id": None,
}
"""Headers that ask for nothing, or with these values (in lower case) for what holds anyway."""

HARMLESS_PARAMETERS: Final = frozenset(("AWSAccessKeyId", "Signature", "Expires", "content-type", "content-md5"))
"""Those of presigned URLs of version 2. Names that begin with ``x-`` are headers, or are for access logs."""

RESPONSE: Final = tuple(f"response-{name}" for name in STORED)
OTHER_PARAMETERS: Final = frozenset((
    "abac", "accelerate", "analytics", "annotation", "annotation-prefix", "annotationName", "attributes",
    "bucket-region", "default-storage-class", "id", "intelligent-tiering", "inventory", "legal-hold", "logging",
    "max-annotation-results", "max-directory-buckets", "metadataAnnotationTable", "metadataConfiguration",
    "metadataInventoryTable", "metadataJournalTable", "metadataTable", "metrics", "notification", "ownershipControls",
    "part", "policyStatus", "publicAccessBlock", "renameObject", "replication", "requestPayment", "restore",
    "retention", "select", "select-type", "session", "torrent",
))  # fmt: skip
"""S3's query parameters that no operation here has. Only a read ignores parameters that S3 does not know."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation.

    :param request: method and target, as in ``PUT object``.
    :param chosen_by: the query parameter that distinguishes it from others of that method and target.
    """

    name: str
    request: str
    chosen_by: str
    run: Callable[[Call], Awaitable[None]]
    parameters: Collection[str] = ()
    headers: Collection[str] = ()


_LISTING = ("prefix", "delimiter", "encoding-type")
_GET = ("versionId", "partNumber", *RESPONSE)

OPERATIONS: Final = (  # of one method and target, the first that fits is taken
    Operation("ListBuckets", "GET service", "", s3_listings.buckets, ("prefix", "max-buckets", "continuation-token")),
    Operation("HeadBucket", "HEAD bucket", "", s3_buckets.head),
    Operation("GetBucketLocation", "GET bucket", "location", partial(empty, "LocationConstraint")),
    Operation("GetBucketVersioning", "GET bucket", "versioning", partial(empty, "VersioningConfiguration")),
    Operation("GetBucketAcl", "GET bucket", "acl", s3_buckets.acl),
    Operation("GetBucketPolicy", "GET bucket", "policy", partial(absent, "NoSuchBucketPolicy", "policy")),
    Operation("GetBucketWebsite", "GET bucket", "website", partial(absent, "NoSuchWebsiteConfiguration", "website")),
    Operation("GetBucketTagging", "GET bucket", "tagging", partial(absent, "NoSuchTagSet", "tags")),
    Operation("GetBucketEncryption", "GET bucket", "encryption",
              partial(absent, "ServerSideEncryptionConfigurationNotFoundError", "encryption")),
    Operation("GetObjectLockConfiguration", "GET bucket", "object-lock",
              partial(absent, "ObjectLockConfigurationNotFoundError", "object lock")),
    Operation("GetBucketCors", "GET bucket", "cors",
              partial(get_record, s3_cors.RECORD, "NoSuchCORSConfiguration", "CORS")),
    Operation("PutBucketCors", "PUT bucket", "cors", s3_cors.put, (), BODY),
    Operation("DeleteBucketCors", "DELETE bucket", "cors", partial(remove_record, s3_cors.RECORD)),
    Operation("GetBucketLifecycleConfiguration", "GET bucket", "lifecycle",
              partial(get_record, s3_lifecycle.RECORD, "NoSuchLifecycleConfiguration", "lifecycle")),
    Operation("PutBucketLifecycleConfiguration", "PUT bucket", "lifecycle", s3_lifecycle.put, (), BODY),
    Operation("DeleteBucketLifecycle", "DELETE bucket", "lifecycle", partial(remove_record, s3_lifecycle.RECORD)),
    Operation("CreateBucket", "PUT bucket", "", s3_buckets.create, (), BODY),
    Operation("DeleteBucket", "DELETE bucket", "", s3_buckets.delete),
    Operation("ListMultipartUploads", "GET bucket", "uploads", s3_listings.uploads,
              (*_LISTING, "max-uploads", "key-marker", "upload-id-marker")),
    Operation("ListObjectVersions", "GET bucket", "versions", s3_listings.versions,
              (*_LISTING, "max-keys", "key-marker", "version-id-marker")),
    Operation("ListObjectsV2", "GET bucket", "list-type", s3_listings.objects_v2,
              (*_LISTING, "max-keys", "start-after", "continuation-token", "fetch-owner")),
    Operation("ListObjects", "GET bucket", "", s3_listings.objects, (*_LISTING, "max-keys", "marker")),
    Operation("DeleteObjects", "POST bucket", "delete", s3_objects.delete_many, (), BODY),
    Operation("GetObjectAcl", "GET object", "acl", s3_buckets.acl, ("versionId",)),
    Operation("GetObjectTagging", "GET object", "tagging", s3_objects.get_tags, ("versionId",)),
    Operation("PutObjectTagging", "PUT object", "tagging", s3_objects.put_tags, ("versionId",), BODY),
    Operation("DeleteObjectTagging", "DELETE object", "tagging", s3_objects.delete_tags, ("versionId",)),
    Operation("CreateMultipartUpload", "POST object", "uploads", s3_multipart.begin, (),
              (ALGORITHM, "x-amz-checksum-type", "x-amz-tagging")),
    Operation("UploadPartCopy", "PUT object", "uploadId", s3_multipart.copy_part, ("partNumber",),
              (*SOURCE, f"{COPY}-range")),
    Operation("UploadPart", "PUT object", "uploadId", s3_multipart.put_part, ("partNumber",), BODY),
    Operation("CompleteMultipartUpload", "POST object", "uploadId", s3_multipart.complete, (),
              (*BODY, *IF_WRITE, "x-amz-checksum-type", "x-amz-mp-object-size")),
    Operation("AbortMultipartUpload", "DELETE object", "uploadId", s3_multipart.abort),
    Operation("ListParts", "GET object", "uploadId", s3_multipart.list_parts, ("max-parts", "part-number-marker")),
    Operation("GetObject", "GET object", "", s3_objects.get, _GET, (*IF_READ, "range", "if-range")),
    Operation("HeadObject", "HEAD object", "", s3_objects.get, _GET, (*IF_READ, "range", "if-range")),
    Operation("CopyObject", "PUT object", "", s3_copy.copy, (),
              (*SOURCE, *IF_WRITE, ALGORITHM, "x-amz-metadata-directive", "x-amz-tagging-directive", "x-amz-tagging")),
    Operation("PutObject", "PUT object", "", s3_objects.put, (), (*BODY, *IF_WRITE, "x-amz-tagging")),
    Operation("DeleteObject", "DELETE object", "", s3_objects.delete, ("versionId",),
              tuple(s3_objects.DELETE_CONDITIONS.values())),
)  # fmt: skip

MEANINGFUL_PARAMETERS: Final = OTHER_PARAMETERS.union(*({one.chosen_by, *one.parameters} for one in OPERATIONS)) - {""}
_BY_REQUEST: Final = {one.request: [same for same in OPERATIONS if same.request == one.request] for one in OPERATIONS}


def choose(method: str, target: str, query: Mapping[str, str], headers: Mapping[str, str]) -> Operation:
    """The operation that does everything which the request asks for.

    :param target: ``service``, ``bucket`` or ``object``.
    :raises S3Error: there is none.
    """
    for operation in _BY_REQUEST.get(f"{method} {target}", ()):
        if (operation.chosen_by in query or not operation.chosen_by) and (
            COPY in headers or COPY not in operation.headers
        ):
            check_parameters(method, query, f"{method} of this {target}", (operation.chosen_by, *operation.parameters))
            check_headers(method, headers, operation.name, operation.headers)
            return operation
    if method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
        check_parameters(method, query, f"{method} of this {target}", ())
    raise S3Error("MethodNotAllowed", f"{method} is not possible here")


def check_parameters(method: str, query: Mapping[str, str], what: str, obeyed: Collection[str]) -> None:
    """:raises S3Error: the query has a parameter that would be ignored."""
    for name in query:
        if name in obeyed or name in HARMLESS_PARAMETERS or name.lower().startswith("x-"):
            continue
        if name in MEANINGFUL_PARAMETERS or method not in READS:
            raise S3Error("NotImplemented", f"The parameter {name} is not implemented for {what}; nothing was done")


def check_headers(method: str, headers: Mapping[str, str], what: str, obeyed: Collection[str]) -> None:
    """:raises S3Error: the request has a header that would be ignored."""
    for name, value in headers.items():
        meaningful = name.startswith("x-amz-") or (name in MEANINGFUL_HEADERS and method not in READS)
        if not meaningful or not value or name in obeyed or name.startswith(USER):
            continue
        if name not in HARMLESS:
            raise S3Error("NotImplemented", f"The header {name} is not implemented for {what}; nothing was done")
        values = HARMLESS[name]
        if values is not None and value.lower() not in values:
            raise S3Error("NotImplemented", f"The header {name} is implemented only as {' or '.join(values)}")
