"""Builds local stores with only some of their parts, for tests of the daemon."""

from __future__ import annotations

from typing import Any

from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.edges.object_store.checksums import Checksums


def checksummed(engine: ObjectStore, files: ChecksumFiles, **more: Any) -> LocalStore:  # Any: as for ``Checksums``
    """A store with checksums and without a log. An engine with its own checksums gets no others."""
    return adapted(engine, lambda plain: Checksums(plain, files, **more))


def local(store: ObjectStore) -> LocalStore:
    """A new store without a log, on an engine or on the engine and checksums of another store."""
    if isinstance(store, LocalStore):
        return LocalStore(store.engine, store.checked, store.abilities)
    return adapted(store)
