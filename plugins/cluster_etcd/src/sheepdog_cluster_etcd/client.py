"""A subclass of the library's client that reports when etcd cancels a watch.

Etcd answers a watch request with an unknown token, as after its restart, with one response that says both "created" and
"cancelled". The library treats that as a working watch, whose callback then never gets an event or an error.
"""

from __future__ import annotations

from typing import Any

import etcd3.etcdrpc as etcdrpc
from etcd3.client import MultiEndpointEtcd3Client
from etcd3.watch import Watcher


class WatchRefused(Exception):
    """Etcd has refused a watch; the message is its reason."""


class HonestWatcher(Watcher):  # type: ignore[misc]  # the library is not typed
    """A watcher whose ``add_callback`` raises an error when etcd refuses the watch.

    A watch that etcd cancels later passes ``None`` to its callback, like one whose connection is closed.
    """

    def _handle_response(self, response: Any) -> None:  # Any: the library is not typed
        if not response.canceled or response.compact_revision:
            super()._handle_response(response)
            return
        with self._lock:
            if response.created:
                if self._new_watch:
                    self._new_watch.err = WatchRefused(response.cancel_reason or "the watch was cancelled")
                    self._new_watch_cond.notify_all()
                return
            callback = self._callbacks.pop(response.watch_id, None)
        if callback is not None:  # else we cancelled it ourselves
            callback(None)


class Client(MultiEndpointEtcd3Client):  # type: ignore[misc]  # the library is not typed
    """The library's client with an ``HonestWatcher``."""

    def get_watcher(self) -> Watcher:
        return HonestWatcher(
            etcdrpc.WatchStub(self.channel),
            timeout=self.timeout,
            call_credentials=self.call_credentials,
            metadata=self.metadata,
        )
