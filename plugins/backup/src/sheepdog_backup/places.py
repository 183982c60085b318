"""The storage of a backup repository: named files, each written atomically, in a directory or an S3 bucket."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from html import unescape
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import obstore
from obstore import exceptions
from obstore.store import LocalStore, S3Store

from sheepdog.api import ConfigError, StoreError, is_directory
from sheepdog_backup.credentials import s3_settings
from sheepdog_backup.directories import Directory, make_directory

if TYPE_CHECKING:
    from obstore.store import ObjectStore

SCHEME = "s3://"
REQUEST_S = 300  # enough for a chunk of 4 MiB on a slow link that other transfers share
RETRIES = 8  # within a few seconds
RETRY_S = 60
LISTED_AT_ONCE = 1000
DELETED_AT_ONCE = 500
_REFUSED_CONDITION = re.compile(r"not ?implemented|\b501 ", re.IGNORECASE)


class PlaceError(StoreError):
    """An operation on the backup repository has failed."""


class NoRepository(ConfigError):
    """The location has no backup repository, and the caller did not ask to create one."""


class Missing(PlaceError):
    """There is no file of that name."""

    result = 0x02


class AlreadyThere(PlaceError):
    """There is a file of that name."""

    result = 0x8E


class Place:
    """The files of a backup repository, by name. It is thread-safe."""

    def __init__(self, store: ObjectStore, shown: str, directory: Path | None = None) -> None:
        """
        :param shown: for messages.
        :param directory: where the store keeps its files, if that is a directory.
        """
        self.shown = shown
        self._store = store
        self._directory = None if directory is None else Directory(directory)

    def read(self, name: str) -> bytes:
        """:raises Missing: the file does not exist."""
        with self._errors(name):
            return bytes(obstore.get(self._store, name).bytes())

    def write(self, name: str, data: bytes) -> None:
        """Writes the file atomically and durably."""
        with self._errors(name):
            if self._directory is None:
                obstore.put(self._store, name, data, use_multipart=False)
            else:
                self._directory.write(name, data)

    def create(self, name: str, data: bytes) -> bool:
        """As ``write``; False if there is such a file, which stays as it is.

        Some S3 servers ignore a conditional write and others refuse it. On those, this method checks for the file first
        and reads it back afterwards, so two programs that write at the same moment may both get True.
        """
        try:
            with self._errors(name):
                if self._directory is None:
                    self._put_new(name, data)
                else:
                    self._directory.write(name, data, only=True)
        except AlreadyThere:
            return False
        return self.read(name) == data

    def _put_new(self, name: str, data: bytes) -> None:
        if self.has(name):
            raise FileExistsError(name)
        try:
            obstore.put(self._store, name, data, mode="create")
        except exceptions.BaseError as error:
            if not _REFUSED_CONDITION.search(str(error)):
                raise
            obstore.put(self._store, name, data, use_multipart=False)

    def has(self, name: str) -> bool:
        """Whether there is such a file. After ``sync`` it survives a power cut, even if its writer was killed."""
        try:
            with self._errors(name):
                obstore.head(self._store, name)
        except Missing:
            return False
        if self._directory is not None:
            self._directory.rely_on(name)
        return True

    def sync(self) -> None:
        """All files that ``has`` has found are on the disk."""
        if self._directory is not None:
            with self._errors(""):
                self._directory.sync()

    def names(self, prefix: str) -> Iterator[tuple[str, int]]:
        """Names and sizes of all files below a directory, in no order."""
        with self._errors(prefix):
            for some in obstore.list(self._store, prefix, chunk_size=LISTED_AT_ONCE):
                yield from ((file["path"], file["size"]) for file in some)

    def delete(self, names: Iterable[str]) -> None:
        """Deletes the files durably."""
        rest = iter(names)
        while batch := list(islice(rest, DELETED_AT_ONCE)):
            self._delete(batch)

    def _delete(self, names: Sequence[str]) -> None:
        try:
            with self._errors(names[0]):
                obstore.delete(self._store, names if len(names) > 1 else names[0])
        except Missing:
            for name in names if len(names) > 1 else ():
                self._delete([name])
            if len(names) == 1:
                return
        if self._directory is not None:
            with self._errors(names[0]):
                self._directory.removed(names)

    def clean(self) -> None:
        """Removes the files that interrupted writers left. No other program may be writing."""
        if self._directory is not None:
            self._directory.clean()

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        where = f"{self.shown.rstrip('/')}/{name}"
        try:
            yield
        except exceptions.NotFoundError, FileNotFoundError:
            raise Missing(f"{where} is missing") from None
        except exceptions.AlreadyExistsError, exceptions.PreconditionError, FileExistsError:
            raise AlreadyThere(f"{where} exists already") from None
        except (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError) as error:
            raise ConfigError(f"{self.shown} denied access: {_reason(error)}") from None
        except exceptions.BaseError as error:
            raise PlaceError(f"{where}: {_reason(error)}") from None
        except OSError as error:
            raise PlaceError(f"{where}: {error.strerror}") from None


def _reason(error: Exception) -> str:
    """The message of the server, or else that of the library without its debug dump."""
    text = str(error).partition("\n\nDebug source:")[0]
    said = re.search(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", text, re.DOTALL)
    return f"{unescape(said[2])} ({said[1]})" if said else " ".join(text.split())[:400]


def open_place(text: str, *, endpoint: str | None = None, create: bool = False) -> Place:
    """Opens a directory or ``s3://BUCKET/PREFIX``, without contacting a server yet.

    :param endpoint: the URL of the S3 server; ``None`` takes it from the environment or the AWS files.
    :param create: create the directory if it does not exist, accessible only to its owner.
    :raises ConfigError: the location is invalid, or there are no credentials for it.
    """
    kind, colon, _ = text.partition("://")
    if not colon:
        if not text:
            raise ConfigError("a backup repository must be a directory or s3://BUCKET/PREFIX")
        if endpoint is not None:
            raise ConfigError(f"--endpoint applies only to s3://BUCKET/PREFIX, and {text} is a directory")
        directory = Path(text).absolute()
        try:
            if create:
                make_directory(directory, 0o700)
            exists = is_directory(directory)
        except OSError as error:
            raise ConfigError(f"cannot use {text} as a backup repository: {error.strerror}") from None
        if not exists:
            raise NoRepository(f"there is no directory {text}")
        return Place(LocalStore(directory), text, directory)
    if kind.lower() != "s3":
        raise ConfigError(f"{text} is not a valid backup repository: specify a directory or s3://BUCKET/PREFIX")
    bucket, _, prefix = text[len(SCHEME) :].partition("/")
    if not bucket:
        raise ConfigError(f"{text} names no bucket: use the form s3://BUCKET/PREFIX")
    settings = s3_settings(endpoint)
    plain = settings.get("endpoint", "").lower().startswith("http://")
    try:
        store = S3Store(
            bucket,
            prefix=prefix.strip("/") or None,
            config=settings,
            client_options={"allow_http": plain, "timeout": f"{REQUEST_S}s"},
            retry_config={"max_retries": RETRIES, "retry_timeout": timedelta(seconds=RETRY_S)},
        )
    except exceptions.BaseError as error:
        raise ConfigError(f"{text} cannot be used: {_reason(error)}") from None
    return Place(store, text)
