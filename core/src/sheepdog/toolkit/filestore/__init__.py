"""The object store with one file per object. ``store`` has the class; the other modules are its parts."""

from sheepdog.toolkit.filestore.disk import Layout
from sheepdog.toolkit.filestore.store import FileStore

__all__ = ["FileStore", "Layout"]
